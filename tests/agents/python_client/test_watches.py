"""Watches of services, keys and prefixes, against real servers."""

import asyncio
import shutil
from pathlib import Path

import pytest

from discovery_client import AgentError, Entry, Instance, PermissionDenied
from tests.framework.waiting import wait_until

from .servers import Server, run_server


def get_value(entry: Entry | None) -> bytes | None:
    return entry.value if entry else None


async def test_service_watch_yields_only_changes_of_healthy_instances(server: Server, name: str) -> None:
    async with server.connect() as agent:
        lists = agent.services.watch(name, tag="a", datacenter="dc1")
        assert await anext(lists) == []
        following = asyncio.ensure_future(anext(lists))
        await asyncio.to_thread(server.register, name, 1, "critical", Tags=["a"])
        await asyncio.to_thread(server.register, name, 2, Tags=["b"])
        server.register(name, 3, Tags=["a"], Address="::1", Meta={"b": "c"})
        assert await following == [Instance(f"{name}-3", "apps", "::1", 3, 1, ("a",), {"b": "c"})]
        server.register(name, 3, "critical", Tags=["a"])
        assert await anext(lists) == []


async def test_key_and_prefix_watches_yield_writes_and_deletions(server: Server, name: str) -> None:
    key = f"{name}/a b?#é"
    async with server.connect() as agent:
        entries, trees = agent.kv.watch(key), agent.kv.watch_prefix(f"{name}/")
        assert (await anext(entries), await anext(trees)) == (None, {})
        for value in (b"", b"\xff"):
            await agent.request("PUT", f"/v1/kv/{key}", data=value)
            entry, tree = await anext(entries), await anext(trees)
            assert (get_value(entry), tree) == (value, {key: entry})
            tree.clear()
        await agent.request("DELETE", f"/v1/kv/{key}")
        assert (await anext(entries), await anext(trees)) == (None, {})


async def test_watch_raises_when_its_token_is_deleted(server: Server, name: str) -> None:
    token = server.create_token(name, f'key "{name}" {{ policy = "read" }}')
    async with server.connect(token) as agent:
        entries = agent.kv.watch(name)
        assert await anext(entries) is None
        accessor = (await agent.request("GET", "/v1/acl/token/self")).body["AccessorID"]
        server.http("DELETE", f"/v1/acl/token/{accessor}")
        server.http("PUT", f"/v1/kv/{name}", b"secret")
        with pytest.raises(PermissionDenied):
            await anext(entries)


async def test_watch_continues_after_a_restart_with_lower_indexes(tmp_path: Path) -> None:
    errors: list[AgentError] = []
    with run_server(tmp_path) as server:
        for _ in range(50):
            server.http("PUT", "/v1/kv/color", b"blue")
            server.http("DELETE", "/v1/kv/color")
        async with server.connect() as agent:
            entries = agent.kv.watch("color", on_error=errors.append)
            assert await anext(entries) is None
            server.process.kill()
            shutil.rmtree(server.process.data_dir)
            following = asyncio.ensure_future(anext(entries))
            await wait_until(lambda: len(errors) > 1, "the watch to try again", 90)
            # These calls block the event loop, so the watch does not see the moment in which the token is still unknown.
            server.process.start()
            server.wait_until_ready()
            server.http("PUT", "/v1/kv/color", b"green")
            async with asyncio.timeout(50):  # A query with the old index would block for 60 seconds.
                assert get_value(await following) == b"green"


async def test_watch_follows_an_index_that_a_snapshot_lowers(tmp_path: Path) -> None:
    with run_server(tmp_path) as server:
        server.http("PUT", "/v1/kv/color", b"old")
        async with server.connect() as agent:
            snapshot = (await agent.request("GET", "/v1/snapshot", timeout=90)).body
            server.http("PUT", "/v1/kv/color", b"new")
            entries = agent.kv.watch("color")
            assert get_value(await anext(entries)) == b"new"
            following = asyncio.ensure_future(anext(entries))
            await agent.request("PUT", "/v1/snapshot", data=snapshot, timeout=90)
            assert get_value(await following) == b"old"
            server.http("PUT", "/v1/kv/color", b"newer")
            assert get_value(await anext(entries)) == b"newer"
