"""Scenarios for `etcd3`, which uses gRPC with threads."""

import hashlib
import io
import json
import os
import unittest

import etcd3

LOGIN = json.loads(os.environ.get("ETCD_LOGIN", "{}"))


class ClientTest(unittest.TestCase):
    def setUp(self):
        self.client = self.enterContext(etcd3.client(os.environ["ETCD_HOST"], timeout=30, **LOGIN))
        self.key = self.id()


class Scenarios(ClientTest):
    def test_keys(self):
        for name, value in [("a", b"\xff\x00"), ("b", b"1"), ("c", b"2" * 1_000_000)]:
            self.client.put(self.key + name, value)
        assert self.client.put(self.key + "b", "0", prev_kv=True).prev_kv.value == b"1"
        pairs = self.client.get_prefix(self.key, sort_order="descend", sort_target="value")
        assert [(value, about.version) for value, about in pairs] == [(b"\xff\x00", 1), (b"2" * 1_000_000, 1), (b"0", 2)]
        assert self.client.delete_prefix(self.key).deleted == 3
        assert self.client.get(self.key + "a") == (None, None)

    def test_transactions(self):
        assert self.client.put_if_not_exists(self.key, "1")
        assert not self.client.put_if_not_exists(self.key, "2")
        assert self.client.replace(self.key, "1", "3")
        build = self.client.transactions
        succeeded, [[(value, _)]] = self.client.transaction([build.version(self.key) > 2], [], [build.get(self.key)])
        assert (succeeded, value) == (False, b"3")

    def test_watch_from_a_revision(self):
        revision = self.client.put(self.key, "old").header.revision
        events, cancel = self.client.watch_prefix(self.key, start_revision=revision, prev_kv=True)
        self.client.delete(self.key)
        assert next(events).value == b"old"
        deletion = next(events)
        assert (type(deletion), deletion.prev_value) == (etcd3.events.DeleteEvent, b"old")
        cancel()

    def test_lease(self):
        lease = self.client.lease(60)
        self.client.put(self.key, "1", lease=lease)
        assert lease.refresh()[0].TTL == lease.granted_ttl == 60
        assert lease.keys == [self.key.encode()]
        lease.revoke()
        assert lease.remaining_ttl == -1
        assert self.client.get(self.key) == (None, None)

    def test_lock(self):
        with self.client.lock(self.key) as lock:
            assert lock.is_acquired()
        assert not lock.is_acquired()

    def test_members(self):
        members = [member.id for member in self.client.members]
        assert len(members) == 3
        assert self.client.status().leader.id in members


class Maintenance(ClientTest):
    def test_alarms_and_snapshot(self):
        assert list(self.client.list_alarms()) == []
        self.client.defragment()
        snapshot = io.BytesIO()
        self.client.snapshot(snapshot)
        assert hashlib.sha256(snapshot.getvalue()[:-32]).digest() == snapshot.getvalue()[-32:]
