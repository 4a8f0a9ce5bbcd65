// Sends one request to each endpoint of the fast path.
import { configuration } from "./connection";
import { BatchApi, KeysApi } from "./raftcache";

async function main() {
  const keys = new KeysApi(configuration);
  const key = "common";
  await keys.putKey({ key, body: "1", ttl: "1h" });
  await keys.getKey({ key });
  await keys.incrementKey({ key, max: 5 });
  await new BatchApi(configuration).getMany({ keyList: { keys_base64: ["YQ==", "Yg=="] } });
  await keys.deleteKey({ key });
}

main();
