// Times acquire-release pairs with the Node library, as `benchmarks/comparison/clients.py` describes.

import { createInterface } from "node:readline";
import { Client } from "../../../clients/node/dist/index.js";

const client = new Client();
for await (const count of createInterface({ input: process.stdin })) {
  const times = [];
  while (times.length < Number(count)) {
    const began = process.hrtime.bigint();
    await (await client.acquire("pairs/node")).release();
    times.push(process.hrtime.bigint() - began);
  }
  console.log(times.join(" "));
}
