"""The leader admits changes of entries and intentions one after another, and the store applies them without rules."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.features.mesh import schema
from discovery.features.mesh.entries import admission
from discovery.features.mesh.entries.limits import Rule
from discovery.features.mesh.state import State as MeshState
from discovery.model.commands import RestoreChunk
from discovery.model.rpc.requests import ConfigEntryRequest
from discovery.replication import store_reader
from discovery.tasks import Pauses
from discovery.validation.problems import Problem, Problems
from tests.framework.server_rig import Node, start_cluster
from tests.unit.state.store_helpers import StoreHarness

from .writes import ALL_HTTP, HTTP, JWT_ENTRY, L7_ENTRY, PERMISSIONS, PROVIDER, ROUTER, TCP, Request, entry, intention, write


@pytest.fixture
async def leader(tmp_path: Path) -> AsyncIterator[Node]:
    async with start_cluster(tmp_path, 1) as cluster:
        yield await cluster.leader()


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    ("stored", "pair"),
    [
        (HTTP, [TCP, L7_ENTRY]),
        (HTTP, [replace(HTTP, op="delete"), intention("a", permissions=PERMISSIONS)]),
        (ALL_HTTP, [replace(ALL_HTTP, op="delete"), L7_ENTRY]),
        (PROVIDER, [replace(PROVIDER, op="delete"), JWT_ENTRY]),
        (HTTP, [TCP, ROUTER]),
        (HTTP, [intention("a", action="deny"), intention("A", action="allow")]),
    ],
)
async def test_only_one_of_two_contradicting_writes_succeeds(
    leader: Node, monkeypatch: pytest.MonkeyPatch, stored: Request, pair: list[Request], order: int
) -> None:
    assert await write(leader, stored) == ""
    monkeypatch.setattr(store_reader, "STEP_SECONDS", 0.0)
    monkeypatch.setattr(Pauses, "pause_if_due", lambda _: asyncio.sleep(0))
    errors = await asyncio.gather(*(write(leader, request) for request in pair[::order]))
    assert errors.count("") == 1, errors


async def test_denial_does_not_wait_for_the_check_of_chains(leader: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    started, denied = asyncio.Event(), asyncio.Event()

    def check_until_denied() -> Problems:
        started.set()
        while not denied.is_set():
            yield None

    monkeypatch.setattr(admission, "compare_chains", lambda *_: [Rule(check_until_denied())])
    monkeypatch.setattr(store_reader, "STEP_SECONDS", 0.0)
    monkeypatch.setattr(Pauses, "pause_if_due", lambda _: asyncio.sleep(0 if denied.is_set() else 0.001))
    slow = asyncio.create_task(write(leader, HTTP))
    await started.wait()
    assert await write(leader, intention("a", action="deny")) == ""
    denied.set()
    assert await slow == ""


async def test_tightened_rule_refuses_only_what_a_write_adds(leader: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    def list_rules(state: MeshState, request: ConfigEntryRequest) -> Iterator[Rule]:
        both = (request.entry, state.chains.entries.find(request.kind, request.name))
        after, before = ([Problem("no TCP")] if each and each["Protocol"] == "tcp" else [] for each in both)
        yield Rule(after, before)

    assert await write(leader, TCP) == ""
    monkeypatch.setattr(admission, "list_rules", list_rules)
    assert [await write(leader, each) for each in (TCP, HTTP, TCP)] == ["", "", "no TCP"]


@pytest.mark.parametrize("loosened", [ROUTER, L7_ENTRY, intention("a", "create", action="other")])
async def test_loosened_rule_needs_no_change_in_the_store(
    leader: Node, monkeypatch: pytest.MonkeyPatch, loosened: Request
) -> None:
    assert await write(leader, loosened)
    monkeypatch.setattr(admission, "list_rules", lambda *_: iter(()))
    assert await write(leader, TCP) == await write(leader, intention("b", "create", action="deny")) == ""
    # These fail anyway.
    assert await leader.call(schema.CONFIG_ENTRY_APPLY, replace(ROUTER, op="upsert-cas", cas=1)) is False
    assert "duplicate intention" in await write(leader, intention("b", "create", action="other"))
    assert await write(leader, loosened) == ""


@pytest.mark.parametrize("begins_in_check", [False, True])
async def test_write_waits_for_a_restore_and_is_admitted_with_the_restored_state(
    leader: Node, monkeypatch: pytest.MonkeyPatch, begins_in_check: bool
) -> None:
    replica, store = leader.server.replica, leader.server.store
    propose, proposed = replica.propose, list[Any]()
    assert await write(leader, ALL_HTTP) == ""
    chunks = [RestoreChunk("id", b"".join(store.capture().chunks()), last=False)]
    assert await write(leader, TCP) == ""

    async def begin_restore(_pauses: object = None) -> None:
        if chunks:
            await propose(chunks.pop())

    def record(command: Any) -> Any:
        if isinstance(command, schema.ConfigEntryChange):
            proposed.append((command.is_admitted, store.is_restoring))
        return propose(command)

    monkeypatch.setattr(replica, "propose", record)
    monkeypatch.setattr(store_reader, "STEP_SECONDS", 0.0)
    monkeypatch.setattr(Pauses, "pause_if_due", begin_restore)
    # The lock keeps the leader from discarding the restore as an abandoned one.
    async with leader.server._restores._lock:
        if not begins_in_check:
            await begin_restore()
        # Only the restored state allows the router, and only the present one the listener.
        listener = entry("ingress-gateway", "edge", Listeners=[{"Port": 80, "Protocol": "tcp", "Services": [{"Name": "web"}]}])
        writes = asyncio.gather(write(leader, listener), write(leader, ROUTER))
        await asyncio.sleep(0.3)
        await propose(RestoreChunk("id", b"", last=True))
    refused, accepted = await writes
    assert "does not match defined listener protocol" in refused
    assert (accepted, proposed) == ("", [(True, False)])


def test_store_checks_only_the_shape_of_an_admitted_entry() -> None:
    harness = StoreHarness()
    for request in (ROUTER, L7_ENTRY, JWT_ENTRY):
        assert harness.apply(schema.ConfigEntryChange(request, is_admitted=True)) is True
    for kind, field in (("service-router", "Routes"), ("service-intentions", "Sources")):
        command = schema.ConfigEntryChange(replace(entry(kind), entry={field: [1]}), is_admitted=True)
        assert "malformed config entry" in harness.expect_error(command)
