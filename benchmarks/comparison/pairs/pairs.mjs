// Runs turns of acquire-release pairs with the Node library, as `benchmarks/comparison/clients.py` describes.

import { createInterface } from "node:readline";
import { Client } from "../../../clients/node/dist/index.js";

const client = new Client();
for await (const line of createInterface({ input: process.stdin })) {
  const [seconds, prefix, tasks, locks] = line.split(" ");
  const began = performance.now();
  const elapsed = () => (performance.now() - began) / 1000;
  let count = 0;
  const repeat = async (_, task) => {
    while (elapsed() < Number(seconds)) {
      await (await client.acquire(`${prefix}-${task % Number(locks)}`, { wait: Infinity })).release();
      count++;
    }
  };
  await Promise.all(Array.from({ length: Number(tasks) }, repeat));
  console.log(count, elapsed());
}
