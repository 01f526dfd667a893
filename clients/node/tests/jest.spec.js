// Jest has its own module loader, its own realm and fake timers. tests/system/test_library_guides.py runs this file in a
// project that has installed the package.

const { setTimeout: sleep } = require("node:timers/promises");
const { HeldError } = require("leasehold-client");
const { TestCluster } = require("leasehold-client/testing");

let cluster;
jest.setTimeout(60_000);
beforeEach(async () => {
  cluster = await TestCluster.start();
});
afterEach(() => cluster.close());

test("errors and bytes cross the border of Jest's realm", async () => {
  const data = cluster.store.fenced(await cluster.client.acquire("a"));
  const error = await cluster.client.acquire("a").catch((error) => error);
  expect(error).toBeInstanceOf(HeldError);
  expect(error).toBeInstanceOf(Error);
  await data.put("k", Uint8Array.of(0, 255));
  expect((await data.get("k")).value).toEqual(Buffer.from([0, 255]));
  expect(await cluster.client.list()).toStrictEqual([expect.objectContaining({ resource: "a" })]);
});

test("fake timers neither end a lease nor stop its renewals", async () => {
  jest.useFakeTimers();
  await cluster.client.run("a", { ttl: 6000 }, async (lease) => {
    jest.advanceTimersByTime(3_600_000);
    for (let before = Infinity; lease.remaining() <= before; await sleep(50)) {
      lease.check();
      before = lease.remaining();
    }
  });
});
