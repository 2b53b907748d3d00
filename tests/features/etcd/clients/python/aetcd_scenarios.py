"""Scenarios for `aetcd`, which uses gRPC with asyncio."""

import asyncio
import json
import os
import unittest

import aetcd

LOGIN = json.loads(os.environ.get("ETCD_LOGIN", "{}"))


class Scenarios(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        asyncio.get_running_loop().set_debug(False)
        self.client = await self.enterAsyncContext(aetcd.Client(os.environ["ETCD_HOST"], timeout=30, **LOGIN))
        self.key = self.id().encode()

    async def test_concurrent_puts_have_revisions_of_their_own(self):
        puts = await asyncio.gather(*(self.client.put(self.key + bytes([number]), b"1") for number in range(256)))
        revisions = [put.header.revision for put in puts]
        assert len(set(revisions)) == 256
        assert [pair.mod_revision for pair in await self.client.get_prefix(self.key)] == revisions
        assert (await self.client.delete_prefix(self.key)).deleted == 256

    async def test_one_of_concurrent_transactions_succeeds(self):
        await self.client.put(self.key, b"free")
        results = await asyncio.gather(*(self.client.replace(self.key, b"free", bytes([number])) for number in range(20)))
        assert results.count(True) == 1
        assert (await self.client.get(self.key)).value == bytes([results.index(True)])

    async def test_watch_reports_the_expiry_of_a_lease(self):
        watch = await self.client.watch(self.key)
        await self.client.put(self.key, b"1", lease=await self.client.lease(3))
        events = aiter(watch)
        assert [(await anext(events)).kind for _ in range(2)] == [aetcd.EventKind.PUT, aetcd.EventKind.DELETE]
        await watch.cancel()

    async def test_lock(self):
        async with self.client.lock(self.key) as lock:
            assert await lock.is_acquired()
            assert not await self.client.lock(self.key).acquire(timeout=0)
        assert await self.client.lock(self.key).acquire()

    async def test_members(self):
        members = [member.id async for member in self.client.members()]
        assert len(members) == 3
        assert (await self.client.status()).leader.id in members
