// BullMQ: enqueues jobs with addBulk, and processes them with a concurrency of 50.
import { once } from "node:events";
import { Queue, Worker } from "bullmq";

const [port, jobs] = process.argv.slice(2).map(Number);
const connection = { host: "127.0.0.1", port, maxRetriesPerRequest: null };
const queue = new Queue("benchmark", { connection });
await queue.waitUntilReady();
console.log("ready");

const opts = { removeOnComplete: 100 };
await queue.addBulk(Array.from({ length: jobs }, (_, n) => ({ name: "job", data: { n }, opts })));
const worker = new Worker("benchmark", async () => {}, { connection, concurrency: 50 });
let done = 0;
worker.on("completed", () => ++done === jobs && worker.emit("finished"));
await once(worker, "finished");
console.log("done");
process.exit();
