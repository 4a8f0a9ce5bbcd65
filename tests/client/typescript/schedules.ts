// Orders of events in which each safety rule is needed: node schedules.js [DIRECTORY:SCHEDULE]...
// The client must pass every schedule, and the mutant in each DIRECTORY must fail its SCHEDULE.
// The client's clocks move only when a schedule moves them, so the machine's speed is irrelevant.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import * as original from "./client.ts";
import { options, until } from "./environment.ts";
import { Proxy, type Response, type Step } from "./proxy.ts";

const LEASE_MS = Number(process.env.LEASE_MS);
const clocks = { monotonic: 0, wall: Date.now() };
performance.now = () => clocks.monotonic;
Date.now = () => clocks.wall;
AbortSignal.timeout = () => new AbortController().signal;

let { Client, NotApplied, OutcomeUnknown } = original;
const writer = new Client([await new Proxy().listen()], options);
let proxy: Proxy, url: string, client: original.Client, key: string;

const loseResponse: Step = async (forward) => void (await forward());
const hasLease = ({ headers }: Response) => /^\d+ [1-9]/.test(`${headers["raftcache-lease"]}`);
const outcome = (call: Promise<unknown>) => call.catch((error) => error.constructor);
const assertValue = async (value: string | null) => assert.equal((await client.get(key))?.toString() ?? null, value);

/** Reads until a lease is granted, and runs `meanwhile` before that response arrives. */
async function cache(name = key, meanwhile = async () => {}): Promise<void> {
  let granted = false;
  const hits = client.stats.nearHits;
  await until(async () => {
    proxy.steps = [
      async (forward) => {
        const response = await forward();
        if ((granted = hasLease(response))) await meanwhile();
        return response;
      },
    ];
    await client.get(name);
    return granted || client.stats.nearHits > hits;
  });
}

/** Changes the key. If the revocation is lost, the node waits for the lease, and `clock` shows that. */
async function overwrite(revocations: Proxy["revocations"], clock: keyof typeof clocks = "monotonic") {
  proxy.revocations = revocations;
  await writer.set(key, "new");
  if (revocations === "lost") clocks[clock] += LEASE_MS;
  else await until(() => proxy.acks);
}

async function writeAfterRead(...how: Parameters<typeof overwrite>) {
  await cache();
  await assertValue(null);
  assert.equal(client.stats.nearHits, 1);
  await overwrite(...how);
  await assertValue("new");
}

async function writeDuringRead(revocations: Proxy["revocations"]) {
  await cache(key, () => overwrite(revocations));
  await assertValue("new");
}

/** Applies an increment but returns `response`, and has the node reject the retry. */
async function rejectRetry(response?: Response, headers: Record<string, string> = { authorization: "Bearer wrong" }) {
  proxy.steps = [(forward) => forward().then(() => response), (forward) => forward(headers)];
  assert.equal(await outcome(client.incr(key)), OutcomeUnknown);
  await assertValue("1");
}

const schedules: Record<string, () => Promise<void>> = {
  revocation: () => writeAfterRead("delivered"),
  revocationOfAll: () => writeAfterRead("of all keys"),
  overtakenRead: () => writeDuringRead("delivered"),
  overtakenReadOfAll: () => writeDuringRead("of all keys"),
  pause: () => writeAfterRead("lost", "monotonic"),
  suspend: () => writeAfterRead("lost", "wall"),
  lateResponse: () => writeDuringRead("lost"),

  async newSession() {
    await cache();
    proxy.disconnectHolders();
    await overwrite("lost");
    await cache(`${key}/other`);
    await assertValue("new");
  },

  async expiration() {
    const ttlMs = 0.8 * LEASE_MS;
    await until(async () => {
      await writer.set((key = `flags:${randomUUID()}`), "old", { ttlMs });
      await cache();
      const hits = client.stats.nearHits;
      return (await client.get(key)) && client.stats.nearHits > hits;
    });
    proxy.revocations = "lost";
    await until(async () => !(await writer.get(key)));
    clocks.monotonic += ttlMs;
    await assertValue(null);
  },

  async release() {
    await cache();
    client.close();
    await writer.set(key, "new");
    assert.equal(await outcome(client.get(key)), NotApplied);
  },

  async modifiedResult() {
    await writer.set(key, "old");
    await cache();
    (await client.get(key))!.fill(0);
    await assertValue("old");
  },

  async lostResponse() {
    const writes: [() => Promise<unknown>, unknown][] = [
      [() => client.incr(key), 1n],
      [() => client.delete(key), true],
      [() => client.delete(key), false],
      [() => client.compareAndSet(key, 0, "text"), true],
      [() => client.compareAndSet(key, 0, "other"), false],
      [() => client.incr(key), NotApplied],
    ];
    for (const [write, expected] of writes) {
      proxy.steps = [loseResponse];
      assert.equal(await outcome(write()), expected);
    }
  },

  async sameInstant() {
    await cache(`${key}/other`); // from here on, no new connection updates the cluster time
    assert.deepEqual([await outcome(client.incr(key)), await outcome(client.incr(key))], [1n, 2n]);
  },

  async concurrentWrites() {
    await client.incr(key);
    let second;
    proxy.steps = [(forward) => forward().then(async () => void (second = await outcome(client.incr(key))))];
    assert.deepEqual([await outcome(client.incr(key)), second], [2n, 3n]);
  },

  async wrongClock() {
    await cache(`${key}/other`);
    for (const [step, count] of [[-3_600_000, 1n], [7_200_000, 2n]] as const) {
      clocks.monotonic += step;
      assert.equal(await client.incr(key), count);
    }
    assert.ok(client.stats.retries >= 2);
  },

  droppedRecord: () => rejectRetry(undefined, { "idempotency-key": "dropped", "idempotency-time": "1" }),
  rejectedRetry: () => rejectRetry(),
  proxyError: () => rejectRetry({ status: 503, headers: {} }),
  nodeTimeout: () =>
    rejectRetry({
      status: 504,
      headers: { "content-type": "application/problem+json" },
      body: Buffer.from('{"type":"urn:raftcache:problem:outcome-unknown"}'),
    }),

  async proxyNotFound() {
    proxy.steps = [async () => ({ status: 404, headers: {} })];
    assert.equal(await outcome(client.get(key)), NotApplied);
  },

  async otherCluster() {
    const other = Object.assign(new Proxy(), { digest: "other" });
    const client = new Client([url, await other.listen()], options);
    proxy.steps = [loseResponse];
    assert.equal(await outcome(client.incr(key)), 1n);
    assert.equal(other.requests, 0);
    proxy.digest = "other"; // no URL leads to the first cluster anymore
    proxy.steps = [loseResponse];
    assert.equal(await outcome(client.incr(key)), OutcomeUnknown);
    assert.equal(String(await client.get(key)), "2");
  },

  async wrongPassword() {
    const client = new Client([url], { password: "wrong" });
    assert.equal(await outcome(client.incr(key)), NotApplied);
    assert.equal(client.stats.retries, 0);
  },

  async largeCounter() {
    assert.equal(await client.incr(key, 2n ** 62n + 1n), 2n ** 62n + 1n);
  },

  async unusualKeys() {
    const value = Buffer.from([0, 255, 128]);
    for (const name of ["..", "a/incr", "a//b?c#d %2F+é"]) {
      const version = await client.set(name, value);
      assert.deepEqual(await client.entry(name), { value, version });
    }
  },
};

async function run(name: string): Promise<void> {
  console.log(name);
  url = await (proxy = new Proxy()).listen();
  client = new Client([url], { ...options, nearKeys: 10 });
  key = `flags:é ${randomUUID()}`;
  await schedules[name]().finally(() => client.close());
}

for (const name of Object.keys(schedules)) await run(name);
for (const mutant of process.argv.slice(2)) {
  const [directory, name] = mutant.split(":");
  ({ Client, NotApplied, OutcomeUnknown } = await import(`./${directory}/client.ts`));
  await assert.rejects(run(name), assert.AssertionError, `${mutant} was not detected`);
}
process.exit();
