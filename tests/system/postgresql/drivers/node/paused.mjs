// test_library_guides.py appends this to the guide's example, which defines `client`, `pool` and `transaction`.

import assert from "node:assert/strict";

const add = (db) => db.query("update accounts set balance = balance + 1");
const pause = (db) => new Promise((resolve) => db.once("end", resolve));
// The fence must not use this parser for text.
pg.types.setTypeParser(25, () => assert.fail("the application's parser has run"));

const paused = client.run("account/7", { ttl: 2000 }, (lease) =>
  transaction(lease, async (db) => {
    await pause(db);
    await add(db);
  }),
);
await assert.rejects(paused, (error) => /not queryable/.test((error.cause ?? error).message));
assert.equal(pool.totalCount, 0);

await client.run(["account/7", "account/8"], { wait: 60_000 }, async (set) => {
  await assert.rejects(set.fence(pool), { reason: "BAD_FIELD", message: /a Pool.*pool.connect/ });
  await pool.query("select setval('leasehold.new_marks', 1008)"); // The first fence returns a text.
  for (let round = 0; round < 20; round++) {
    await transaction(set, async (db) => {
      assert.equal(db.listenerCount("error"), 1);
      await add(db);
    });
  }
});
assert.equal(pool.totalCount, 1);
await pool.end();
