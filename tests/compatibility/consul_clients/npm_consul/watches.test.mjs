import assert from "node:assert/strict";
import { test } from "node:test";

import { consul, RecordedWatch, until } from "./client.mjs";

test("key watch returns only changes of its key", async (t) => {
  await consul.kv.set("watched/key", "1");
  const watched = new RecordedWatch(t, consul.kv.get, { key: "watched/key" });
  assert.equal((await watched.change(1)).Value, "1");
  for (const value of ["2", "3", "4"]) {
    await consul.kv.set("watched/key-with-longer-name", value);
    await consul.kv.set("watched/key", value);
    assert.equal((await watched.change(Number(value))).Value, value);
  }
  await consul.kv.del("watched/key");
  assert.equal(await watched.change(5), undefined);
  assert.equal(watched.changes.length, 5);
  assert.deepEqual(watched.errors, []);
});

test("watch of a missing key returns when the key is created", async (t) => {
  const watched = new RecordedWatch(t, consul.kv.get, { key: "missing/key" });
  assert.equal(await watched.change(1), undefined);
  await consul.kv.set("missing/other", "x");
  await consul.kv.del("missing/other");
  await consul.kv.set("missing/key", "found");
  assert.equal((await watched.change(2)).Value, "found");
  assert.equal(watched.changes.length, 2);
});

test("prefix watch returns created, changed and deleted keys", async (t) => {
  const watched = new RecordedWatch(t, consul.kv.get, { key: "prefix/", recurse: true });
  const keys = async (count) => (await watched.change(count))?.map((entry) => entry.Key);
  assert.equal(await keys(1), undefined);
  await consul.kv.set("prefix/a", "1");
  assert.deepEqual(await keys(2), ["prefix/a"]);
  await consul.kv.set("other/key", "1");
  await consul.kv.set("prefix/b", "1");
  assert.deepEqual(await keys(3), ["prefix/a", "prefix/b"]);
  await consul.kv.del({ key: "prefix/a", recurse: true });
  assert.deepEqual(await keys(4), ["prefix/b"]);
  assert.equal(watched.changes.length, 4);
});

test("prefix watch can return only key names", async (t) => {
  await consul.kv.set("listed/a/1", "x");
  const watched = new RecordedWatch(t, consul.kv.keys, { key: "listed/", separator: "/" });
  assert.deepEqual(await watched.change(1), ["listed/a/"]);
  await consul.kv.set("listed/b", "x");
  assert.deepEqual(await watched.change(2), ["listed/a/", "listed/b"]);
});

test("service watch returns only changes of its service", async (t) => {
  const watched = new RecordedWatch(t, consul.health.service, { service: "shop", passing: true });
  assert.deepEqual(await watched.change(1), []);
  const register = (name, id) => consul.agent.service.register({ name, id, port: 80, check: { ttl: "10m", status: "passing" } });
  await register("unrelated", "unrelated");
  await until(async () => (await consul.health.service("unrelated")).length, "the unrelated service");
  await register("shop", "shop-1");
  assert.deepEqual((await watched.change(2)).map((one) => one.Service.ID), ["shop-1"]);
  await consul.agent.check.fail({ id: "service:shop-1", note: "closed" });
  assert.deepEqual(await watched.change(3), []);
  await consul.agent.check.pass("service:shop-1");
  assert.equal((await watched.change(4))[0].Checks.at(-1).Status, "passing");
  await consul.agent.service.deregister("shop-1");
  assert.deepEqual(await watched.change(5), []);
  await consul.agent.service.deregister("unrelated");
  assert.equal(watched.changes.length, 5);
  assert.deepEqual(watched.errors, []);
});

test("watch continues after queries without a change", async (t) => {
  await consul.kv.set("quiet", "1");
  const watched = new RecordedWatch(t, consul.kv.get, { key: "quiet", wait: "200ms" });
  await watched.change(1);
  const before = watched._watch.updateTime();
  await until(() => watched._watch.updateTime() > before + 400, "two queries without a change");
  assert.equal(watched.changes.length, 1);
  await consul.kv.set("quiet", "2");
  assert.equal((await watched.change(2)).Value, "2");
  assert.deepEqual(watched.errors, []);
});

test("endpoint without an index cannot be watched", async (t) => {
  const watched = new RecordedWatch(t, consul.agent.service.list, {});
  await until(() => watched.errors.length, "the error of the client");
  assert.match(watched.errors[0].message, /Watch not supported/);
});
