import { configuration } from "./connection";
import { KeysApi, type ProblemDocument, ResponseError } from "./raftcache";

async function main() {
  const keys = new KeysApi(configuration);
  await keys.putKey({ key: "stock", body: "2" });

  const take = { key: "stock", by: -2, min: 0 };
  const left = await keys.incrementKey({ ...take, idempotencyKey: crypto.randomUUID() });
  console.log(left.value); // 0
  try {
    await keys.incrementKey({ ...take, idempotencyKey: crypto.randomUUID() });
  } catch (error) {
    if (!(error instanceof ResponseError)) throw error;
    const problem: ProblemDocument = await error.response.json();
    console.log(problem.type); // urn:raftcache:problem:out-of-bounds
  }
}

main();
