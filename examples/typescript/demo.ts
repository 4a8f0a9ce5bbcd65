import { readFileSync } from "node:fs";
import { Client } from "./client.ts";

const { env } = process;
const read = (file?: string) => (file ? readFileSync(file) : undefined);
const urls = env.RAFTCACHE_URLS ?? "http://127.0.0.1:8001,http://127.0.0.1:8002,http://127.0.0.1:8003";
const cache = new Client(urls.split(","), {
  password: env.RAFTCACHE_PASSWORD,
  tls: {
    ca: read(env.RAFTCACHE_TLS_CA_FILE),
    cert: read(env.RAFTCACHE_TLS_CERT_FILE),
    key: read(env.RAFTCACHE_TLS_KEY_FILE),
  },
  nearKeys: 10_000,
});

const version = await cache.set("flags:beta", "off", { ttlMs: 600_000 });
console.log(await cache.compareAndSet("flags:beta", version, "on")); // true
console.log(await cache.compareAndSet("flags:beta", version, "off")); // false
console.log(String(await cache.get("flags:beta"))); // on
console.log(await cache.incr("demo:visits", 5n)); // 5n
console.log(await cache.delete("demo:visits")); // true
cache.close();
