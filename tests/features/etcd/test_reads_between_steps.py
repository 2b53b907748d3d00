"""What etcd's API and the server port see while a log entry is half applied."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from discovery.features.etcd import rpc
from discovery.features.etcd.rpc import install
from discovery.features.etcd.rpc.backend import ServerBackend
from discovery.features.etcd.schema import ETCD
from discovery.features.etcd.state import errors
from discovery.features.etcd.state import operations as o
from discovery.server import features
from discovery.state.store import StateStore
from tests.features.etcd.state.helpers import Store, command, etcd_of, finish
from tests.framework.features.etcd.helpers import write
from tests.framework.server_rig import start_cluster
from tests.framework.waiting import wait_until

KEY_COUNT = 600
DATA: list[o.Operation] = [o.LeaseGrant(1, 600), *(o.Put(b"%d" % number, lease=1) for number in range(KEY_COUNT))]
AUTH: list[o.Operation] = [o.UserAdd("root", b"hash"), o.RoleAdd("root"), o.UserGrantRole("root", "root"), o.AuthEnable(b"key")]


def count_or_fail(steps: object) -> object:
    result = finish(steps)
    return len(result.kvs) if isinstance(result, o.RangeResult) else result


def test_revocation_and_compaction_never_show_part_of_the_keys() -> None:
    state = Store()
    state.apply(list(map(command, DATA)))
    store = etcd_of(state)
    revision = store.revision
    current = set()
    historical = set()
    for _ in state.apply_in_steps([command(o.LeaseRevoke(1)), command(o.Compact(revision + 1))], []):
        current.add((count_or_fail(store.read(o.Range(b"\0", o.NO_END))), 1 in store.leases))
        historical.add(count_or_fail(store.read(o.Range(b"\0", o.NO_END, revision=revision))))
    assert current == {(KEY_COUNT, True), (0, False)}
    assert historical == {KEY_COUNT, errors.COMPACTED}


@pytest.mark.parametrize("is_restore", [True, False], ids=["restore", "snapshot"])
async def test_loading_state_neither_hides_data_nor_opens_access(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_restore: bool
) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        server = (await cluster.leader()).server
        backend: ServerBackend = await server.context.load_feature(install)
        await write(backend, *DATA, *AUTH)
        await wait_until(lambda: server.replica.configuration.cluster_id, "the cluster id")
        seen = set()

        def observe(steps: Iterator[None]) -> Iterator[None]:
            for _ in steps:
                store = backend.store
                keys = count_or_fail(store.read(o.Range(b"\0", o.NO_END)))
                seen.add(
                    (keys, 1 in store.leases, store.auth.is_enabled, server.context.protections.find_restriction() is not None)
                )
                yield

        chunks = list(server.store.capture().chunks())
        if is_restore:
            apply = StateStore.apply_in_steps
            monkeypatch.setattr(StateStore, "apply_in_steps", lambda *arguments: observe(apply(*arguments)))
            await server.context.replace_state(iter(chunks), [ETCD.name])
            assert backend.store is etcd_of(server.store)
        else:
            list(observe(server.store.install_snapshot(chunks)))
        assert seen - {(KEY_COUNT, True, True, True)} == {(errors.STATE_REPLACED, True, True, True)}


async def test_feature_requested_during_an_entry_waits_for_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        server = (await cluster.leader()).server
        apply = StateStore.apply_in_steps
        is_held = True
        monkeypatch.setattr(features, "load_module", AsyncMock(return_value=rpc))

        def hold(*arguments: Any) -> Iterator[None]:
            yield from apply(*arguments)
            while is_held:
                yield

        monkeypatch.setattr(StateStore, "apply_in_steps", hold)
        proposal = server.replica.propose_keys(list(map(command, AUTH)))
        await wait_until(lambda: server.replica.applier.is_applying, "the entry to begin")
        loading = asyncio.ensure_future(server.context.load_feature(install))
        await asyncio.sleep(0)
        is_premature = loading.done()
        is_held = False
        await proposal
        assert not is_premature
        assert (await loading).store.auth.is_enabled
