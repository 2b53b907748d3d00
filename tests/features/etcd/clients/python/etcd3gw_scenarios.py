"""Scenarios for OpenStack's `etcd3gw`, which uses the JSON gateway."""

import os
import unittest

import etcd3gw


class Scenarios(unittest.TestCase):
    def setUp(self):
        self.client = etcd3gw.client(os.environ["ETCD_HOST"], timeout=30)
        self.key = self.id()

    def test_keys(self):
        self.client.put(self.key + "a", b"\xff\x00")
        self.client.put(self.key + "b", "2")
        assert [value for value, _ in self.client.get_prefix(self.key, sort_order="descend")] == [b"2", b"\xff\x00"]
        assert self.client.delete_prefix(self.key)
        assert not self.client.delete(self.key + "a")
        assert self.client.get(self.key + "a") == []

    def test_transactions(self):
        assert self.client.create(self.key, "1")
        assert not self.client.create(self.key, "2")
        assert not self.client.replace(self.key, "2", "3")
        assert self.client.replace(self.key, "1", "4")
        assert self.client.get(self.key) == [b"4"]

    def test_watch_from_a_revision(self):
        self.client.put(self.key, "old")
        [(_, about)] = self.client.get(self.key, metadata=True)
        events, cancel = self.client.watch_prefix(self.key, start_revision=about["mod_revision"])
        self.addCleanup(cancel)
        assert next(events)["kv"]["value"] == b"old"
        self.client.delete(self.key)
        assert next(events)["type"] == "DELETE"

    def test_lease(self):
        lease = self.client.lease(60)
        self.client.put(self.key, "1", lease=lease)
        assert lease.refresh() == 60
        assert 0 < lease.ttl() <= 60
        assert lease.keys() == [self.key.encode()]
        lease.revoke()
        assert self.client.get(self.key) == []

    def test_lock(self):
        with self.client.lock(self.key) as lock:
            assert lock.is_acquired()
            assert not self.client.lock(self.key).acquire()
        assert self.client.lock(self.key).acquire()

    def test_members(self):
        members = [member["ID"] for member in self.client.members()]
        assert len(members) == 3
        assert self.client.status()["leader"] in members
