"""Snapshots and log entries with the imports of a cluster peer, in this release and the previous one."""

import subprocess
import sys
from typing import Final

import msgspec
import pytest
from msgspec.structs import replace

from discovery.features.peering import schema as s
from discovery.model.records import CheckServiceNode
from discovery.state.digest import compute_digests
from discovery.state.store import StateStore
from discovery.tasks import run_in_steps
from tests.features.peering.cases import instance
from tests.framework.schema import SCHEMA

from .releases import Release

NAMES: Final = ("api", "db", "gone")
SCRIPT: Final = f"""
import sys, msgspec
from discovery.__main__ import load_schema
from discovery.features.peering.schema import ServiceImport
from discovery.state.store import StateStore

snapshot, commands = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=tuple[bytes, list[ServiceImport]])
store = StateStore(load_schema())
store.restore([snapshot])
assert not any(store.apply(commands))
reads = [store.reads_of("a").check_service_nodes(name) for name in {NAMES}]
results = [(each.index, each.value) for each in reads]
sys.stdout.buffer.write(msgspec.msgpack.encode((b"".join(store.capture().chunks()), results)))
"""
Results = list[tuple[int, list[CheckServiceNode]]]


def run_previous(previous: Release, store: StateStore, commands: list[s.ServiceImport]) -> tuple[StateStore, Results]:
    """Let the previous release load `store` and apply `commands`. Return its snapshot in a new store, and its reads."""
    request = msgspec.msgpack.encode((b"".join(store.capture().chunks()), commands))
    reply = subprocess.check_output([*previous.prefix, sys.executable, "-c", SCRIPT], input=request)
    snapshot, results = msgspec.msgpack.decode(reply, type=tuple[bytes, Results])
    upgraded = StateStore(SCHEMA)
    upgraded.restore([snapshot])
    return upgraded, results


def read(store: StateStore) -> Results:
    return [(each.index, each.value) for each in map(store.reads_of("a").check_service_nodes, NAMES)]


def require_continuity(before: Results, after: Results) -> None:
    """Check that the reads have the same instances, and no lower index."""
    for old, new in zip(before, after, strict=True):
        assert (new[0] >= old[0], new[1]) == (True, old[1])


@pytest.fixture
def store() -> StateStore:
    store = StateStore(SCHEMA)
    store.apply([s.TokenCreation("a", "a", None, "secret")])
    return store


async def test_imports_survive_a_rollback_and_an_upgrade(previous: Release, store: StateStore) -> None:
    moved = instance("db", "n3")
    moved = replace(moved, service=replace(moved.service, service="api"))
    commands = [
        s.ServiceImport("a", "gone", [instance("gone", "former-node")]),
        s.ServiceImport("a", "api", [instance("api"), instance("api", "n2", "")]),
        s.ServiceImport("a", "db", [instance("db"), instance("db", "n3")]),
        s.ServiceImport("a", "api", [instance("api", status="critical"), instance("api", "n2"), moved]),
        s.ServiceImport("a", "gone", []),
    ]
    for _ in range(2):
        upgraded, results = run_previous(previous, store, commands)
        store.apply(commands)
        require_continuity(results, read(upgraded))
        digests = [await run_in_steps(compute_digests(SCHEMA, each.capture(), b"")) for each in (store, upgraded)]
        assert digests[0] == digests[1]
        assert b"former-node" not in b"".join(upgraded.capture().chunks())

        upgraded, results = run_previous(previous, store, [])
        require_continuity(read(store), results)
        require_continuity(results, read(upgraded))
