// Uses a client that @hey-api/openapi-ts has generated, and prints the results as JSON.
import { client } from "./generated/client.gen.js";
import { batch, commands, getKey, incrementKey, listKeys, putKey } from "./generated/index.js";

declare const process: { argv: string[] };
client.setConfig({ baseUrl: process.argv[2], throwOnError: true });

const path = { key: "a//b ?é" };
await putKey({ path, body: "text", query: { ttl: "1h" } });
const text = await (await getKey({ path })).data!.text();
const body = new Blob([new Uint8Array([0, 255, 128])]);
await putKey({ path, body, query: { keep_ttl: true, flags: 7 } });
const bytes = [...new Uint8Array(await (await getKey({ path })).data!.arrayBuffer())];
const [entry] = (await listKeys({ query: { prefix: "a//", values: true } })).data!.entries!;

await batch({ body: [{ op: "set", key: "n", value: "1" }] });
await batch({ body: { operations: [{ op: "incr", key: "n" }], atomic: true } });
await commands({ body: ["INCRBY", "n", 2] });
const count: number = (await incrementKey({ path: { key: "n" } })).data!.value;

// @ts-expect-error: the operation does not exist
() => batch({ body: [{ op: "append", key: "n" }] });

console.log(JSON.stringify({ text, bytes, flags: entry.flags, expires: "ttl_ms" in entry, count }));
