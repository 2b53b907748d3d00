// Scenarios for the npm package `etcd3`, which uses the HTTP/2 client of Node.js.
import assert from "node:assert/strict";
import { once } from "node:events";
import { after, describe, it } from "node:test";
import { Etcd3, EtcdLeaseInvalidError, EtcdLockFailedError } from "etcd3";

describe("etcd3", { timeout: 120_000 }, () => {
  const connection = new Etcd3({ hosts: process.env.ETCD_ENDPOINT });
  const client = connection.namespace("npm/");
  after(() => connection.close());

  it("stores small and large values", async () => {
    const pairs = { "keys/a": "1", "keys/b": "x".repeat(1_000_000) };
    for (const [key, value] of Object.entries(pairs)) await client.put(key).value(value);
    assert.deepEqual(await client.getAll().prefix("keys/").strings(), pairs);
    assert.equal((await client.delete().prefix("keys/")).deleted, "2");
  });

  it("watches the end of a lease", async () => {
    const lease = client.lease(60);
    await lease.put("leased").value("1");
    assert.equal((await lease.keepaliveOnce()).TTL, "60");
    const watcher = await client.watch().key("leased").withPreviousKV().create();
    const [[, previous]] = await Promise.all([once(watcher, "delete"), lease.revoke()]);
    assert.equal(previous.value.toString(), "1");
    await watcher.cancel();
  });

  it("recognizes errors", () => assert.rejects(client.put("key").lease("12345").exec(), EtcdLeaseInvalidError));

  it("locks", () => client.lock("lock").do(() => assert.rejects(client.lock("lock").acquire(), EtcdLockFailedError)));

  it("increments a counter in concurrent transactions", async () => {
    await connection.put("npm-counter").value(0);
    const increment = async (stm) => stm.put("npm-counter").value((await stm.get("npm-counter").number()) + 1);
    await Promise.all(Array.from({ length: 5 }, () => connection.stm({ retries: 10 }).transact(increment)));
    assert.equal(await connection.get("npm-counter").number(), 5);
  });

  it("elects the next candidate", async () => {
    const election = client.election("election");
    const first = await election.campaign("first").wait();
    await first.resign();
    const second = await election.campaign("second").wait();
    assert.deepEqual(Object.values(await client.getAll().prefix("election/").strings()), ["second"]);
    await second.resign();
  });
});
