"""Simultaneous changes of entries and intentions share log entries, and get the verdicts of some order of single changes."""

import asyncio
import contextlib
import math
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
from msgspec.structs import replace

from discovery.base.errors import DiscoveryError, InvalidRequest
from discovery.features.mesh import entry_threads, schema
from discovery.features.mesh.entries import admission
from discovery.features.mesh.entries.limits import Rule
from discovery.features.mesh.entries.rules import normalize_config_entry
from discovery.features.mesh.entries.scopes import find_scope
from discovery.features.mesh.leader.entry_writer import Change, EntryWriter
from discovery.features.mesh.state import State as MeshState
from discovery.features.mesh.state.service_intentions import ServiceIntentions
from discovery.model.rpc.requests import ConfigEntryRequest
from discovery.replication import store_reader
from discovery.state.store import StateStore
from discovery.tasks import Pauses, run_in_steps
from discovery.validation.problems import Problems, refuse_added
from tests.framework.server_rig import Cluster, start_cluster
from tests.framework.waiting import wait_until
from tests.unit.state.store_helpers import LeaderHarness, uuid

from .writes import ALL_HTTP, HTTP, PERMISSIONS, PROVIDER, ROUTER, TCP, Request, entry, write

_NAMES: Final = ("a", "A", "b", "c", "d")


def intention(source: str, destination: str, op: str = "upsert", **fields: Any) -> schema.IntentionRequest:
    given = schema.Intention(source_name=source, destination_name=destination, **fields)
    return schema.IntentionRequest(datacenter="dc1", op=op, intention=given)


def generate(rng: random.Random, index: int) -> Request:
    """Return a normalized request. A check-and-set may guess the index of a change that is not applied yet."""
    name, other = rng.choice(_NAMES), rng.choice(_NAMES)
    if rng.random() < 0.2:
        fields = rng.choice([{"action": "deny"}, {"permissions": PERMISSIONS}])
        return intention(other, name, rng.choice(["upsert", "upsert", "delete"]), **fields)
    listener = {"Port": 80, "Protocol": rng.choice(["http", "tcp"]), "Services": [{"Name": name}]}
    of_services = [
        entry("service-defaults", name, Protocol="http"),
        entry("service-defaults", name, Protocol=rng.choice(["http", "grpc", "tcp"])),
        entry("service-router", name, Routes=[{"Destination": {"Service": other}}]),
        entry("service-splitter", name, Splits=[{"Weight": 100, "Service": other}]),
        entry("service-resolver", name, Redirect={"Service": other}),
        entry("service-resolver", name, Subsets={"v1": {}}, Failover={"*": {"Service": other, "ServiceSubset": "v1"}}),
        entry("service-intentions", name, Sources=[{"Name": other, "Permissions": PERMISSIONS}]),
        entry("service-intentions", name, Sources=[{"Name": other, "Action": "allow"}], JWT={"Providers": [{"Name": "p"}]}),
    ]
    request = rng.choice([*of_services * 3, ALL_HTTP, PROVIDER, entry("ingress-gateway", "edge", Listeners=[listener])])
    request = replace(request, entry=normalize_config_entry(request.kind, request.name, request.entry or {})[1])
    op = rng.choice(["upsert"] * 5 + ["delete"] * 3 + ["upsert-cas", "delete-cas"])
    return replace(request, op=op, cas=rng.choice([0, index + rng.randint(-2, 3)]) if op.endswith("-cas") else 0)


def judge(store: StateStore, request: Request) -> str:
    """Return the error that a change would get if it were alone, or an empty text."""
    try:
        for rule in admission.list_rules(store.feature(MeshState), request):
            refuse_added(rule.after, rule.before)
    except InvalidRequest as error:
        return error.text
    return ""


def to_command(request: Request) -> Change:
    if isinstance(request, ConfigEntryRequest):
        return schema.ConfigEntryChange(request, is_admitted=True)
    return schema.IntentionChange(request, is_admitted=True)


@pytest.mark.parametrize("seed", range(4))
async def test_change_outside_the_scope_changes_neither_verdict_nor_scope(seed: int) -> None:
    rng, harness, compared = random.Random(seed), LeaderHarness(), 0

    async def inspect(request: Request) -> tuple[Any, str]:
        return await run_in_steps(find_scope(harness.store.feature(MeshState), request)), judge(harness.store, request)

    for _ in range(200):
        first, *others = (generate(rng, harness.store.index) for _ in range(8))
        (scope, _), before = await inspect(first), [await inspect(each) for each in others]
        harness.apply(to_command(first))
        for request, old in zip(others, before, strict=True):
            if scope is not None and old[0] is not None and scope.isdisjoint(old[0]):
                compared += 1
                assert await inspect(request) == old, (first, request)
    assert compared > 100


async def test_scope_of_an_intention_with_an_id_is_its_stored_destination() -> None:
    harness = LeaderHarness()
    harness.apply(to_command(intention("a", "Web", "create", id=uuid(1), action="deny")))
    requests = (intention("", "", "delete", id=uuid(number)) for number in (1, 2))
    assert [await run_in_steps(find_scope(harness.store.feature(MeshState), each)) for each in requests] == [{"web"}, None]


async def test_scope_of_a_long_chain_overlaps_all_others() -> None:
    harness = LeaderHarness()
    for number in range(70):
        harness.apply(to_command(entry("service-resolver", f"s{number}", Failover={"*": {"Service": f"s{number + 1}"}})))
    assert await run_in_steps(find_scope(harness.store.feature(MeshState), entry("service-defaults", "s0"))) is None


class Referee:
    """Judges each change again at its place in the log, and each rejected one in all states that it has met."""

    def __init__(self, cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
        self._cluster = cluster
        self._running: dict[object, tuple[StateStore, Request, set[str]]] = {}
        self.mistakes: list[object] = []
        self.rejections = self.failed_cas = 0
        for name in ("apply_entry", "apply_intention"):
            monkeypatch.setattr(ServiceIntentions, name, self._wrap_apply(getattr(ServiceIntentions, name)))
        monkeypatch.setattr(EntryWriter, "write", self._wrap_write(EntryWriter.write))

    def _wrap_apply(self, apply: Any) -> Any:
        def call(writes: ServiceIntentions, request: Request) -> Any:
            stores = (node.server.store for node in self._cluster.running())
            store = next(each for each in stores if each.feature(MeshState).writes is writes)
            if error := judge(store, request):
                self.mistakes.append(("admitted", request, error))
            result = apply(writes, request)
            self.failed_cas += result is False
            for own, other, verdicts in self._running.values():
                verdicts.add(judge(own, other))
            return result

        return call

    def _wrap_write(self, write: Any) -> Any:
        async def call(writer: EntryWriter, command: Change) -> Any:
            store = next(node.server.store for node in self._cluster.running() if node.server.replica is writer._server.replica)
            verdicts = {judge(store, command.request)}
            self._running[key := object()] = store, command.request, verdicts
            try:
                return await write(writer, command)
            except InvalidRequest as error:
                self.rejections += 1
                if error.text not in verdicts:
                    self.mistakes.append(("rejected", command.request, error.text))
                raise
            finally:
                del self._running[key]

        return call


@pytest.mark.parametrize("has_pauses", [False, True])
async def test_generated_writes_get_the_verdicts_of_their_log_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_pauses: bool
) -> None:
    rng = random.Random(has_pauses)
    async with start_cluster(tmp_path, 1) as cluster:
        leader, referee = await cluster.leader(), Referee(cluster, monkeypatch)
        if has_pauses:
            monkeypatch.setattr(store_reader, "STEP_SECONDS", 0.0)
            monkeypatch.setattr(Pauses, "pause_if_due", lambda _: asyncio.sleep(0))
        for _ in range(30):
            await asyncio.gather(*(write(leader, generate(rng, leader.server.store.index)) for _ in range(10)))
    assert not referee.mistakes
    assert referee.rejections > 10
    assert referee.failed_cas > 10


async def test_entry_waits_for_an_intention_that_overtakes_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        leader, started = await cluster.wait_for_reconciliation(), asyncio.Event()
        assert await write(leader, HTTP) == ""
        replica = leader.server.replica
        before = replica.last_index

        def check_until_overtaken() -> Problems:
            started.set()
            while not replica.has_pending_writes and replica.last_index == before:
                yield None

        monkeypatch.setattr(admission, "compare_chains", lambda *_: [Rule(check_until_overtaken())])
        monkeypatch.setattr(store_reader, "STEP_SECONDS", 0.0)
        monkeypatch.setattr(Pauses, "pause_if_due", lambda _: asyncio.sleep(0))
        slow = asyncio.create_task(write(leader, TCP))
        await started.wait()
        errors = [await write(leader, intention("a", "web", permissions=PERMISSIONS)), await slow]
        assert errors.count("") == 1, errors


async def test_changes_of_unrelated_services_share_a_log_entry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # On a slow machine, a check could pause, and the log entry would be proposed without the remaining changes.
    monkeypatch.setattr(store_reader, "STEP_SECONDS", math.inf)

    def list_requests(protocol: str) -> Iterator[Request]:
        for number in range(4):
            yield entry("service-defaults", f"a{number}", Protocol=protocol)
            yield entry("service-resolver", f"b{number}", Failover={"*": {"Service": f"c{number}"}}, Meta={"for": protocol})
            yield intention("web", f"d{number}", action="allow", description=protocol)

    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.wait_for_reconciliation()
        # The first writes load modules, and assign virtual IPs.
        assert not any(await asyncio.gather(*(write(leader, each) for each in list_requests("tcp"))))
        before = leader.server.replica.last_index
        assert not any(await asyncio.gather(*(write(leader, each) for each in list_requests("http"))))
        # A task of the leader may add an entry of its own.
        assert leader.server.replica.last_index - before <= 3


async def test_change_does_not_rely_on_one_that_is_lost_with_the_leadership(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        old, referee = await cluster.wait_for_reconciliation(), Referee(cluster, monkeypatch)
        assert await write(old, entry("service-defaults", "first")) == ""
        with old.isolated():
            lost = asyncio.create_task(write(old, HTTP))
            await wait_until(lambda: old.server.replica.has_pending_writes, "the proposal")
            dependent = asyncio.create_task(write(old, ROUTER))
            await cluster.leader(other_than=old)
        assert await lost
        assert await dependent
        await cluster.wait_for_replication()
        with contextlib.suppress(DiscoveryError):
            await (await cluster.leader()).server.replica.transfer_leadership(old.server.replica.server_id)
        assert "does not permit advanced routing" in await write(old, ROUTER)
        assert await write(old, HTTP) == await write(old, ROUTER) == ""
    assert not referee.mistakes


@pytest.mark.parametrize(
    ("document", "is_quick"),
    [
        (HTTP.entry, True),
        (intention("a", "b", permissions=PERMISSIONS), True),
        ({"Meta": {"a": "x" * 2000}}, False),
        (intention("a", "b", permissions=[{"HTTP": {"PathRegex": "a{1000}"}}]), False),
        ({"Rules": [{"Matches": [{"Path": {"Match": "regex", "Value": "a{1000}"}}]}]}, False),
        ({"Subsets": {"v1": {"Filter": 'Service.ID matches "a{1000}"'}}}, False),
        ({"Certificate": "", "PrivateKey": ""}, False),
    ],
)
async def test_only_entries_that_can_be_slow_get_a_thread(document: object, is_quick: bool) -> None:
    loop = await entry_threads.compute_for(document, asyncio._get_running_loop)
    assert (loop is not None) == is_quick
