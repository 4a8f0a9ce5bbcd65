// The cluster that test_typescript.py has started.
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

const read = (kind: string) => readFileSync(process.env[`RAFTCACHE_TLS_${kind}_FILE`]!);

export const urls = process.env.RAFTCACHE_URLS!.split(",");
export const options = {
  password: process.env.RAFTCACHE_PASSWORD,
  tls: { ca: read("CA"), cert: read("CERT"), key: read("KEY") },
  timeoutMs: 90_000,
};

export async function until(condition: () => unknown): Promise<void> {
  while (!(await condition())) await sleep(5);
}
