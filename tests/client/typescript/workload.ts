// Reads and counts until standard input ends, and fails at a stale read or a miscount.
// For each input line, prints the totals once every writer and every near cache has made progress.
import assert from "node:assert/strict";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "./client.ts";
import { options, until, urls } from "./environment.ts";

setTimeout(() => assert.fail("the workload made no progress"), 240_000).unref();

const clients = urls.map((_, i) => new Client([...urls.slice(i), ...urls.slice(0, i)], { ...options, nearKeys: 10 }));
/** `seen` is the highest value that a completed operation has returned. */
const counters = ["flags:incr", "flags:swap", "incr", "swap"].map((name) => ({ key: `${name}/é`, count: 0, seen: 0 }));
const writer = clients[0];
type Counter = (typeof counters)[number];
const isNear = ({ key }: Counter) => key.startsWith("flags:");
let running = true;
let reads = 0;

async function write(counter: Counter): Promise<void> {
  const { key } = counter;
  while (running) {
    const next = counter.count + 1;
    if (key.includes("incr")) assert.equal(await writer.incr(key), BigInt(next));
    else assert.ok(await writer.compareAndSet(key, (await writer.entry(key))?.version ?? 0, `${next}`));
    counter.seen = counter.count = next;
    // Every client has a copy before the next write. Otherwise, slow reads might never get a lease.
    if (isNear(counter)) await Promise.all(clients.map((client) => readUntilHit(client, counter)));
    await sleep(20);
  }
  assert.equal(Number(await writer.get(key)), counter.count);
}

/** Returns whether the near cache had the key. */
async function read(client: Client, counter: Counter): Promise<boolean> {
  const { key, seen } = counter;
  const before = client.stats.nearHits;
  const result = client.get(key);
  const isHit = client.stats.nearHits > before;
  const value = Number(await result);
  assert.ok(value >= seen, `stale read of ${key}: ${value} after ${seen}`);
  counter.seen = Math.max(counter.seen, value);
  reads++;
  return isHit;
}

async function readUntilHit(client: Client, counter: Counter): Promise<void> {
  while (running && !(await read(client, counter))) await sleep(20);
}

const readers = clients.map(async (client) => {
  for (; running; await sleep(20)) for (const counter of counters.filter(isNear)) await read(client, counter);
});
const writers = counters.map(write);
const writes = () => counters.map(({ count }) => count);
const hits = () => clients.map(({ stats }) => stats.nearHits);
const sum = (numbers: number[]) => numbers.reduce((a, b) => a + b);

for await (const _ of createInterface(process.stdin)) {
  const before = writes();
  await until(() => writes().every((count, i) => count >= before[i] + 3));
  const retries = sum(clients.map(({ stats }) => stats.retries));
  console.log(JSON.stringify({ reads, hits: sum(hits()), writes: sum(writes()), retries }));
}
running = false;
await Promise.all([...readers, ...writers]);
for (const client of clients) client.close();
