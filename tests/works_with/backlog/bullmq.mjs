// BullMQ: bulk enqueue, a flow, a worker, trimming, promotion, clean, drain and obliterate.
import assert from "node:assert/strict";
import { once } from "node:events";
import { FlowProducer, Queue, Worker } from "bullmq";

const backlog = Number(process.argv[2]);
const connection = { host: "127.0.0.1", port: 6379, maxRetriesPerRequest: null };
const queue = new Queue("mail", { connection });

async function step(name, action) {
  const started = Date.now();
  await action();
  console.log(`${name}: ${(Date.now() - started) / 1000} s`);
}

async function enqueue(count, opts = {}) {
  for (let first = 0; first < count; first += 10_000) {
    const length = Math.min(10_000, count - first);
    await queue.addBulk(Array.from({ length }, (_, n) => ({ name: "send", data: { n }, opts })));
  }
}

async function work(count, opts = {}) {
  const worker = new Worker("mail", async () => {}, { connection, concurrency: 50, ...opts });
  let done = 0;
  worker.on("completed", () => ++done === count && worker.emit("finished"));
  await once(worker, "finished"); // rejects if the worker reports an error
  await worker.close();
}

await step("enqueue", () => enqueue(backlog));
assert.equal(await queue.getWaitingCount(), backlog);
await step("work", () => work(backlog / 10));
assert.ok((await queue.getCompletedCount()) >= backlog / 10);

await step("trim completed jobs", () => work(1, { removeOnComplete: { count: 100 } }));
assert.equal(await queue.getCompletedCount(), 100);
await step("clean", async () => assert.equal((await queue.clean(0, 0, "completed")).length, 100));
await step("drain", () => queue.drain());
assert.equal(await queue.count(), 0);

const delayed = Math.min(backlog, 20_000);
await step("enqueue delayed", () => enqueue(delayed, { delay: 3_600_000 }));
await step("clean delayed", async () => assert.equal((await queue.clean(0, delayed / 2, "delayed")).length, delayed / 2));
await step("promote", () => queue.promoteJobs({ count: 1000 }));
assert.equal(await queue.getWaitingCount(), delayed / 2);

await step("flow", async () => {
  const children = Array.from({ length: backlog / 10 }, () => ({ name: "part", queueName: "mail" }));
  await new FlowProducer({ connection }).add({ name: "whole", queueName: "mail", children });
});
assert.equal(await queue.getWaitingCount(), delayed / 2 + backlog / 10);
await step("obliterate", () => queue.obliterate({ force: true }));
assert.equal(await queue.count(), 0);
process.exit();
