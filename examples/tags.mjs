// Tagged results that Node.js shares with the Python client (docs/develop/tags.md).
// Start `make demo`, and run `node examples/tags.mjs`.
//
// It omits failover and the refresh lease, so several callers can compute a result at once, and
// only tags invalidate it reliably.

const MARKER = Buffer.from("\xffraftcache:tags\0", "latin1");
const keyOf = (tag) => `raftcache:tag:${tag}`;
const get = (key) => ({ op: "get", key });
const valueOf = (result) => (result.code === 200 ? Buffer.from(result.value_base64, "base64") : null);

async function batch(operations) {
  const response = await fetch("http://127.0.0.1:8001/v1/batch?encoding=base64", {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify(operations),
  });
  if (!response.ok) throw new Error(await response.text());
  const { results } = await response.json();
  const failed = results.find(({ code }) => code >= 300 && code !== 404 && code !== 412);
  if (failed) throw new Error(failed.status);
  return results;
}

async function read(key, tags) {
  const value = valueOf((await batch([get(key)]))[0]);
  if (!value || !value.subarray(0, MARKER.length).equals(MARKER)) return null;
  const end = value.indexOf("\n");
  const tokens = JSON.parse(value.subarray(MARKER.length, end));
  if (!tags.every((tag) => Object.hasOwn(tokens, tag))) return null;
  const current = await batch(Object.keys(tokens).map(keyOf).map(get));
  const matches = Object.values(tokens).every((token, i) => valueOf(current[i])?.toString() === token);
  return matches ? value.subarray(end + 1).toString() : null;
}

async function tokenOf(tag, ttl_ms) {
  const key = keyOf(tag);
  const create = { op: "set", key, value: crypto.randomUUID(), if_absent: true, ttl_ms };
  const [, found] = await batch([create, get(key)]);
  if (found.ttl_ms < ttl_ms - 30_000) {
    await batch([{ op: "expire", key, ttl_ms, if_version: found.version }]);
  }
  return valueOf(found)?.toString();
}

async function cached(key, tags, ttl_ms, compute) {
  const stored = await read(key, tags);
  if (stored !== null) return stored;
  const tokens = await Promise.all(tags.map(async (x) => [x, await tokenOf(x, ttl_ms + 90_000)]));
  const result = await compute();
  if (tokens.every(([, token]) => token)) {
    const text = `${JSON.stringify(Object.fromEntries(tokens))}\n${result}`;
    const value_base64 = Buffer.concat([MARKER, Buffer.from(text)]).toString("base64");
    await batch([{ op: "set", key, value_base64, ttl_ms }]);
  }
  return result;
}

const invalidate = (...tags) => batch(tags.map((tag) => ({ op: "delete", key: keyOf(tag) })));

const prices = { 9: 40 };
const price = (id) => cached(`price:${id}`, [`product:${id}`], 600_000, () => `${prices[id]}`);

console.log(await price(9)); // 40
prices[9] = 45;
console.log(await price(9)); // 40
await invalidate("product:9");
console.log(await price(9)); // 45
