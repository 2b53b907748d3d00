"""The catalog never shows an instance as healthier than its agent does, whatever happens to tokens and names.

The catalog is the real state store, and is examined after every write. Time is virtual.
"""

import asyncio
import logging
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from discovery.acl.settings import TokenSlots
from discovery.base.errors import DiscoveryError, InvalidRequest, OutcomeUnknown, RemoteError
from discovery.base.identifiers import fold
from discovery.local import states
from discovery.local.persist import RegistrationStore, SavedCheck, SavedService
from discovery.model import commands
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.records import Connect, HealthCheck, NodeService
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.syntax.duration import Duration
from tests.framework.plugins.tiers import split_cases
from tests.unit.local.helpers import NODE, Catalog, OpenLocalState, create_local_state, create_syncer, simulate
from tests.unit.state.store_helpers import StoreHarness

TTL = Duration.from_seconds(100_000)
SPELLINGS = [("Alive", "alive"), ("ärger", "ÄRGER"), ("k", "\N{KELVIN SIGN}")]


class Servers(Catalog):
    """Real store with simple tokens: `agent` may write only the node, and all others anything until they are in `deleted`."""

    def __init__(self) -> None:
        super().__init__()
        self.harness = StoreHarness()
        self.deleted: set[str] = set()
        self.can_read = True
        self.history: list[set[str]] = []
        """Result of `healthy` after each write."""
        self.healthy_ports: set[int] = set()
        """Ports of the instances that were healthy after any write."""

    def healthy(self) -> set[str]:
        store = self.harness.store
        found = store.catalog_reads.node_services(NODE).value
        failing = {fold(check.service_id) for check in store.catalog_reads.node_checks(NODE).value if check.status != "passing"}
        return {key for key in (found and found.services) or () if not failing & {"", fold(key)}}

    async def call(self, method: str, request: Any) -> Any:
        self.calls.append((0, method, request))
        await asyncio.sleep(0)
        if request.token in self.deleted:
            raise RemoteError("ACL not found")
        if (error := self.refuse(method, request)) is not None:
            raise error
        if isinstance(request, r.RegisterRequest):
            checks = request.checks or ([request.check] if request.check else [])
            if request.token == "agent" and (request.service or any(check.service_id for check in checks)):
                raise RemoteError("Permission denied")
            return self._apply(commands.Register(msgspec.structs.replace(request, check=None, checks=checks)))
        if isinstance(request, r.DeregisterRequest):
            return self._apply(commands.Deregister(request))
        if method == methods.KVS_LIST:
            return r.IndexedDirEntries()
        if method == methods.HEALTH_NODE_CHECKS:
            return r.IndexedHealthChecks(
                health_checks=list(self.harness.store.catalog_reads.node_checks(NODE).value) if self.can_read else []
            )
        found = self.harness.store.catalog_reads.node_services(NODE).value
        services = list((found.services or {}).values()) if found and self.can_read else []
        return r.IndexedNodeServiceList(node_services=r.NodeServiceList(found.node if found else None, services))

    def _apply(self, command: commands.Command) -> r.Empty:
        result = self.harness.apply(command)
        if isinstance(result, DiscoveryError):
            raise result
        self.history.append(self.healthy())
        found = self.harness.store.catalog_reads.node_services(NODE).value
        self.healthy_ports.update(found.services[key].port for key in self.history[-1] if found and found.services)
        return r.Empty()


async def settle() -> None:
    """Let pushes end, but no retry begin."""
    await asyncio.sleep(0.01)


@asynccontextmanager
async def run_agent(servers: Servers, tokens: TokenSlots | None = None, **options: Any) -> AsyncIterator[OpenLocalState]:
    local = create_local_state(servers, **options)
    local.start([], [])
    syncer = create_syncer(local, servers, tokens=tokens or TokenSlots(agent="agent"))
    syncer.start()
    await settle()
    try:
        yield local
    finally:
        await syncer.stop()
        await local.close()


def service(name: str, check_id: str = "", status: str = "passing", **fields: Any) -> ServiceSpec:
    return ServiceSpec(name=name, check=CheckSpec(check_id=check_id, ttl=TTL, status=status), **fields)


FAILURES: dict[str, Callable[[OpenLocalState], object]] = {
    "critical": lambda local: local.update_ttl("service:web", "critical", "down"),
    "warning": lambda local: local.update_ttl("service:web", "warning", "slow"),
    "maintenance": lambda local: local.set_service_maintenance("web", True, ""),
    "new check": lambda local: local.add_check(CheckSpec(name="c", service_id="web", ttl=TTL, token="t")),
    "new port": lambda local: local.add_service(service("web", token="t", port=81)),
    "removal": lambda local: local.remove_service("web"),
}


@pytest.mark.parametrize("can_read", [True, False])
@pytest.mark.parametrize("failure", FAILURES)
def test_failure_reaches_catalog_after_token_is_deleted(failure: str, can_read: bool) -> None:
    async def scenario() -> None:
        servers = Servers()
        servers.can_read = can_read
        async with run_agent(servers) as local:
            local.add_service(service("web", token="t"))
            local.add_service(service("db", token="t"))
            await settle()
            servers.deleted.add("t")
            await asyncio.sleep(0 if failure == "new port" else 300)
            assert servers.healthy() == {"web", "db"}
            FAILURES[failure](local)
            await settle()
            assert servers.healthy() == {"db"}
            local.add_service(service("web", token="new"))
            local.remove_check("c")
            local.set_service_maintenance("web", False, "")
            local.update_ttl("service:web", "passing", "")
            await settle()
            assert servers.healthy() == {"web", "db"}

    simulate(scenario())


@pytest.mark.parametrize("deleted", ["of service", "of check", "agent"])
def test_check_with_own_token_is_never_missing(deleted: str) -> None:
    async def scenario() -> None:
        servers = Servers()
        async with run_agent(servers) as local:
            local.add_service(ServiceSpec(name="web", token="of service", check=CheckSpec(ttl=TTL, token="of check")))
            await settle()
            assert not any(servers.history)
            local.update_ttl("service:web", "passing", "")
            await settle()
            assert servers.healthy() == {"web"}
            servers.deleted.add(deleted)
            servers.history.clear()
            local.update_ttl("service:web", "critical", "")
            await asyncio.sleep(300)
            assert servers.history
            assert not any(servers.history)
            assert servers.harness.store.catalog_reads.service_nodes("web").value

    simulate(scenario())


def test_previous_default_token_withdraws_its_instance() -> None:
    async def scenario() -> None:
        servers, tokens = Servers(), TokenSlots(default="old")
        servers.deleted.add("new")
        async with run_agent(servers, tokens) as local:
            local.add_service(service("web"))
            await settle()
            tokens.default = "new"
            local.update_ttl("service:web", "critical", "")
            await settle()
            assert servers.history[-2:] == [{"web"}, set()]

    simulate(scenario())


def test_failing_node_check_is_sent_with_token_of_agent() -> None:
    async def scenario() -> None:
        servers = Servers()
        async with run_agent(servers) as local:
            local.add_service(service("web"))
            local.add_check(CheckSpec(name="disk", ttl=TTL, status="passing", token="t"))
            await settle()
            servers.deleted.add("t")
            for status in ("critical", "passing"):
                local.update_ttl("disk", status, "")
                await settle()
                assert servers.history[-2:] == [{"web"}, set()], "the token of the agent never makes anything healthy"

    simulate(scenario())


def test_instances_withdraw_themselves_while_node_failure_is_refused() -> None:
    async def scenario() -> None:
        servers = Servers()
        async with run_agent(servers) as local:
            local.add_service(service("web", token="t"))
            await settle()
            servers.deleted.add("agent")
            local.set_node_maintenance(True, "")
            await asyncio.sleep(300)
            assert servers.history[-2:] == [{"web"}, set()]
            local.set_node_maintenance(False, "")
            await settle()
            assert servers.healthy() == {"web"}

    simulate(scenario())


def test_rejected_update_withdraws_instance_and_blocks_no_other() -> None:
    async def scenario() -> None:
        servers = Servers()
        async with run_agent(servers) as local:
            local.add_service(service("web"))
            local.add_service(service("db"))
            await settle()
            servers.refuse = lambda _, request: RemoteError("too large") if "huge" in repr(request) else None
            local.update_ttl("service:web", "critical", "huge")
            local.remove_service("db")
            await settle()
            assert servers.healthy() == {"web"}
            await asyncio.sleep(5)
            assert servers.healthy() == set()

    simulate(scenario())


def test_instance_is_withdrawn_if_its_new_port_is_always_rejected() -> None:
    async def scenario() -> None:
        servers = Servers()
        servers.refuse = lambda _, request: RemoteError("too large") if "huge" in repr(request) else None
        async with run_agent(servers) as local:
            local.add_service(service("web", port=80))
            await settle()
            local.add_service(service("web", port=81, tags=["huge"]))
            await asyncio.sleep(10)
            assert servers.healthy() == set()

    simulate(scenario())


def test_refused_service_is_never_deregistered() -> None:
    async def scenario() -> None:
        servers = Servers()
        servers.deleted.add("t")
        async with run_agent(servers) as local:
            local.add_service(service("web", status="critical", token="t"))
            await settle()
            local.remove_service("web")
            await settle()
            assert not [request for request in servers.writes() if isinstance(request, r.DeregisterRequest)]

    simulate(scenario())


def test_changed_service_brings_its_checks_after_removal_from_catalog() -> None:
    async def scenario() -> None:
        servers = Servers()
        async with run_agent(servers) as local:
            local.add_service(service("web", status="critical"))
            await settle()
            await servers.call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node=NODE, service_id="web"))
            local.add_service(service("web", status="critical", port=81))
            await settle()
            assert not any(servers.history)

    simulate(scenario())


@pytest.mark.parametrize(
    "files",
    [
        [service("b", "x", "critical")],
        [service("a", "y", "critical"), service("b", "x", "critical")],
        [service("a", "z", "critical")],
        [service("a", "x", "critical"), service("b", "x", "critical")],
        [service("a", "x", "critical"), service("b", "X", "critical")],
        [service("a", "x", "critical"), service("b", "SERFHEALTH", "critical")],
    ],
)
def test_reload_that_moves_checks_makes_nothing_healthy(files: list[ServiceSpec]) -> None:
    async def scenario() -> None:
        servers = Servers()
        async with run_agent(servers) as local:
            local.reload_definitions([service("a", "x", "critical"), service("b", "y", "critical")], [])
            await settle()
            local.reload_definitions(files, [])
            await asyncio.sleep(300)
            assert not any(servers.history)
            assert {check.service_id for check in servers.harness.store.catalog_reads.node_checks(NODE).value} == {
                each.name for each in files
            }

    simulate(scenario())


MOVES: dict[str, tuple[str, Callable[[OpenLocalState], object]]] = {
    "to the service": ("", lambda local: local.add_check(CheckSpec(name="x", service_id="web", ttl=TTL))),
    "to a new port": ("", lambda local: local.add_service(service("web", "x", port=81))),
    "to the node": ("web", lambda local: local.add_check(CheckSpec(name="x", ttl=TTL))),
}


@pytest.mark.parametrize("move", MOVES)
def test_failing_check_that_moves_between_node_and_service_reveals_no_instance(move: str) -> None:
    async def scenario() -> None:
        servers, (owner, apply) = Servers(), MOVES[move]
        async with run_agent(servers, TokenSlots(agent="agent", default="t")) as local:
            local.add_service(ServiceSpec(name="web", port=80))
            local.add_check(CheckSpec(name="x", service_id=owner, ttl=TTL))
            await settle()
            servers.healthy_ports.clear()
            apply(local)
            await settle()
            assert servers.healthy_ports == ({81} if move == "to a new port" else set())
            local.update_ttl("x", "passing", "")
            await settle()
            assert servers.healthy() == {"web"}

    simulate(scenario())


def test_passing_check_moves_without_interruption() -> None:
    async def scenario() -> None:
        servers = Servers()
        async with run_agent(servers, TokenSlots(agent="agent", default="t")) as local:
            local.add_service(ServiceSpec(name="web", port=80))
            local.add_check(CheckSpec(name="x", ttl=TTL, status="passing"))
            await settle()
            servers.history.clear()
            local.add_service(service("web", "x", port=81))
            await settle()
            assert servers.history
            assert all(servers.history)

    simulate(scenario())


def test_moved_check_does_not_keep_result_of_other_service() -> None:
    async def scenario() -> None:
        async with run_agent(Servers()) as local:
            local.add_service(service("a", "x"))
            local.add_service(service("b", "x", status=""))
            assert local.checks()["x"].status == "critical"

    simulate(scenario())


@pytest.mark.parametrize("can_read", [True, False])
def test_service_that_is_always_rejected_does_not_keep_the_node_in_maintenance(can_read: bool) -> None:
    async def scenario() -> None:
        servers = Servers()
        servers.can_read = can_read
        servers.refuse = lambda _, request: RemoteError("too large") if "huge" in repr(request) else None
        async with run_agent(servers) as local:
            local.add_service(service("web"))
            local.add_service(service("db", tags=["huge"]))
            local.set_node_maintenance(True, "")
            await settle()
            assert servers.healthy() == set()
            local.set_node_maintenance(False, "")
            await asyncio.sleep(120)
            assert servers.healthy() == {"web"}

    simulate(scenario())


@pytest.mark.parametrize("seeds", split_cases(short=[range(75)], long=[range(75, 300)]), ids=str)
def test_unreliable_servers_never_show_an_instance_that_was_never_healthy(seeds: range) -> None:
    """Requests fail before or after they take effect. Each registration has a port of its own."""

    class Unreliable(Servers):
        def _apply(self, command: commands.Command) -> r.Empty:
            chance = rng.random()
            if chance > 0.2:
                super()._apply(command)
            if chance < 0.4:
                raise RemoteError("leadership lost")
            return r.Empty()

    def change(local: OpenLocalState, port: int) -> None:
        name, status = rng.choice(["web", "db"]), rng.choice(["passing", "critical"])
        match rng.randrange(6):
            case 0 | 1:
                local.add_service(
                    service(name, rng.choice([name, "a", "b", "node"]), status, port=port, token="t"),
                    replace_existing_checks=True,
                )
            case 2 if local.has_service(name):
                local.remove_service(name)
            case 3:
                local.set_node_maintenance(rng.random() < 0.4, "")
            case 4:
                local.add_check(CheckSpec(check_id="node", name="node", ttl=TTL, status=status, token="t"))
                local.update_ttl("node", status, "")

    async def scenario() -> None:
        servers = Unreliable()
        async with run_agent(servers) as local:
            healthy: set[int] = set()
            for port in range(1, 30):
                change(local, port)
                failing = {check.service_id for check in local.checks().values() if check.status != "passing"}
                healthy |= {entry.service.port for key, entry in local.service_entries.items() if not failing & {"", key}}
                if rng.random() < 0.6:
                    await asyncio.sleep(rng.choice([0.01, 0.01, 20]))
                assert servers.healthy_ports <= healthy, f"seed {seed}"

    for seed in seeds:
        rng = random.Random(seed)
        simulate(scenario())


def test_lagging_follower_does_not_hide_that_a_failure_must_be_sent() -> None:
    class Lagging(Servers):
        outdated: r.IndexedHealthChecks | None = None

        async def call(self, method: str, request: Any) -> Any:
            if method == methods.HEALTH_NODE_CHECKS and request.allow_stale and self.outdated:
                return self.outdated
            return await super().call(method, request)

    async def scenario() -> None:
        servers = Lagging()
        async with run_agent(servers) as local:
            local.add_service(service("web", status="critical", token="t"))
            await settle()
            servers.outdated = await servers.call(methods.HEALTH_NODE_CHECKS, r.NodeSpecificRequest(node=NODE))
            local.update_ttl("service:web", "passing", "")
            await settle()
            servers.refuse = lambda method, request: RemoteError("no leader")
            local.update_ttl("service:web", "critical", "")
            await settle()
            servers.refuse = lambda method, request: None
            await asyncio.sleep(10)
            assert servers.healthy() == set()

    simulate(scenario())


@pytest.mark.parametrize("delay_seconds", [5, 20, 200])
def test_update_that_takes_effect_late_is_soon_corrected(delay_seconds: int) -> None:
    """A suspended server executes an update long after the agent has given up on it, and has sent a newer one."""

    async def scenario() -> None:
        servers = Servers()
        async with run_agent(servers) as local:
            local.add_service(service("web", status="critical", token="t"))
            await settle()
            servers.refuse = lambda method, request: OutcomeUnknown("rpc error making call: EOF")
            local.update_ttl("service:web", "passing", "")
            await settle()
            late = servers.writes()[-1]
            servers.refuse = lambda method, request: None
            local.update_ttl("service:web", "critical", "")
            await asyncio.sleep(delay_seconds)
            await servers.call(methods.CATALOG_REGISTER, late)
            assert servers.healthy() == {"web"}
            await asyncio.sleep(30)
            assert servers.healthy() == set()

            await asyncio.sleep(400)
            servers.calls.clear()
            await asyncio.sleep(600)
            assert sum(method == methods.HEALTH_NODE_CHECKS for _, method, _ in servers.calls) <= 10

    simulate(scenario())


@pytest.mark.parametrize("change", ["failure", "removal", "registration at a deleted node"])
def test_node_check_that_improves_to_warning_follows_the_instances(change: str) -> None:
    class WithDNS(Servers):
        def healthy(self) -> set[str]:
            """Return the instances that DNS has. It includes those with a warning."""
            reads = self.harness.store.catalog_reads
            found = reads.node_services(NODE).value
            critical = {check.service_id for check in reads.node_checks(NODE).value if check.status == "critical"}
            if found and found.services:
                assert "disk" in {check.check_id for check in reads.node_checks(NODE).value}
            return {key for key in (found and found.services) or () if not critical & {"", key}}

    async def scenario() -> None:
        servers = WithDNS()
        async with run_agent(servers) as local:
            local.add_check(CheckSpec(name="disk", ttl=TTL, status="critical"))
            local.add_service(service("web"))
            await settle()
            if change == "failure":
                local.update_ttl("service:web", "critical", "")
            elif change == "removal":
                local.remove_service("web")
            else:
                await servers.call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node=NODE))
            local.add_service(service("db"))
            local.update_ttl("disk", "warning", "")
            await settle()
            assert [each for each in servers.history if each] == [{"db"}]

    simulate(scenario())


@pytest.mark.parametrize("is_changed_by_owner", [True, False])
def test_tags_of_a_late_update_are_no_override(is_changed_by_owner: bool) -> None:
    """But another program may return to the tags that the owner still defines."""

    async def scenario() -> None:
        servers = Servers()
        async with run_agent(servers) as local:
            await settle()

            def lose_reply(method: str, request: object) -> DiscoveryError | None:
                servers.refuse = lambda method, request: None
                if is_changed_by_owner:
                    local.add_service(ServiceSpec(name="web", tags=["new"], enable_tag_override=True))
                return OutcomeUnknown("EOF")

            servers.refuse = lose_reply
            servers.calls.clear()
            local.add_service(ServiceSpec(name="web", tags=["old"], enable_tag_override=True))
            await asyncio.sleep(31)
            late = servers.writes()[0]
            assert isinstance(late, r.RegisterRequest)
            assert late.service is not None
            if not is_changed_by_owner:
                await servers.call(methods.CATALOG_REGISTER, replace(late, service=replace(late.service, tags=["other"])))
            await asyncio.sleep(31)
            await servers.call(methods.CATALOG_REGISTER, late)
            await asyncio.sleep(31)
            assert servers.harness.store.catalog_reads.services().value["web"] == ["new" if is_changed_by_owner else "old"]

    simulate(scenario())


def test_failing_node_check_precedes_new_services() -> None:
    async def scenario() -> None:
        servers = Servers()
        async with run_agent(servers) as local:
            local.add_service(service("web"))
            local.set_node_maintenance(True, "")
            await settle()
            assert servers.harness.store.catalog_reads.service_nodes("web").value
            assert not any(servers.history)

    simulate(scenario())


@pytest.mark.parametrize(("first", "second"), SPELLINGS)
def test_other_spelling_of_foreign_id_is_refused(first: str, second: str) -> None:
    async def scenario() -> None:
        async with run_agent(Servers()) as local:
            local.add_service(service("a", first, "critical", id=first))
            before = dict(local.checks())
            two_checks = [CheckSpec(check_id=f"{spelling}2", ttl=TTL) for spelling in (first, second)]
            for spec in (service("b", second), service("b", id=second), ServiceSpec(name="b", checks=two_checks)):
                with pytest.raises(InvalidRequest, match="letter case"):
                    local.add_service(spec)
            with pytest.raises(InvalidRequest, match="letter case"):
                local.add_check(CheckSpec(name=second, ttl=TTL))
            assert (list(local.services()), dict(local.checks())) == ([first], before)

    simulate(scenario())


@pytest.mark.parametrize("check_id", ["serfHealth", "SERFHEALTH", "_Node_Maintenance", "_service_maintenance:db"])
def test_reserved_ids_are_refused(check_id: str) -> None:
    async def scenario() -> None:
        async with run_agent(Servers()) as local:
            for spec in (service("web", check_id), service("web", id="CONSUL")):
                with pytest.raises(InvalidRequest, match="reserved"):
                    local.add_service(spec)
            with pytest.raises(InvalidRequest, match="reserved"):
                local.add_check(CheckSpec(name=check_id, ttl=TTL))

    simulate(scenario())


@pytest.mark.parametrize(("first", "second"), SPELLINGS)
def test_reload_changes_spelling_without_interruption(first: str, second: str) -> None:
    async def scenario() -> None:
        servers = Servers()
        async with run_agent(servers) as local:
            local.reload_definitions([service("web", status="", id=first)], [])
            local.update_ttl(f"service:{first}", "passing", "")
            await settle()
            servers.history.clear()
            local.reload_definitions([service("web", status="", id=second)], [])
            await asyncio.sleep(300)
            assert servers.history == [{second}]

    simulate(scenario())


@pytest.mark.parametrize(("first", "second"), SPELLINGS)
def test_every_spelling_addresses_the_same_records(tmp_path: Path, first: str, second: str) -> None:
    async def scenario() -> None:
        servers = Servers()
        async with run_agent(servers, data_dir=tmp_path) as local:
            for spelling in (second, first):
                local.add_service(service("web", id=spelling, connect=Connect(sidecar_service={})))
            local.add_check(CheckSpec(name="alias", service_id=f"{second}-SIDECAR-proxy", alias_service=second))
            local.update_ttl(f"SERVICE:{second}", "warning", "")
            await settle()
            assert (len(local.services()), local.checks()["ALIAS"].status) == (2, "warning")
            local.drain_service(second, 1000, "")
        async with run_agent(servers, data_dir=tmp_path) as local:
            assert set(local.services()) == {first, f"{first}-sidecar-proxy"}
            assert local.checks()[f"service:{first}"].status == "warning"
            assert local.checks()[f"_service_maintenance:{first}"].service_id == first
            local.remove_service(second)
            await settle()
            assert not servers.harness.store.catalog_reads.node_checks(NODE).value

    simulate(scenario())
    assert [path.parent.name for path in tmp_path.rglob("*") if path.is_file()] == ["alive"]


def save_old_registration(store: RegistrationStore, name: str, service_id: str, check_id: str, spec: CheckSpec) -> None:
    store.services.save(service_id, SavedService(service=NodeService(id=service_id, service=name), source="remote"))
    check = HealthCheck(check_id=check_id, name=check_id, service_id=service_id)
    store.checks.save(check_id, SavedCheck(check=check, chk_type=spec, source="remote"))


def test_agent_starts_with_colliding_ids_on_disk(tmp_path: Path) -> None:
    async def scenario() -> None:
        store = RegistrationStore(tmp_path)
        for row in [("a", "a", "Alive"), ("b", "b", "alive"), ("c", "c", "SERFHEALTH"), ("d", "pay", "1"), ("e", "PAY", "2")]:
            save_old_registration(store, *row, CheckSpec(ttl=TTL))
        save_old_registration(store, "f", "f", "script", CheckSpec(args=["true"], interval=TTL))
        await store.pending.flush()
        servers = Servers()
        for _ in range(2):
            async with run_agent(servers, data_dir=tmp_path) as local:
                assert (
                    len(local.services())
                    == len(local.checks())
                    == len(servers.harness.store.catalog_reads.node_checks(NODE).value)
                    == 6
                )
                assert not any(servers.history)
                renamed, other = ("alive", "Alive") if "Alive" in list(local.checks()) else ("Alive", "alive")
                local.update_ttl(renamed, "critical", "own")
                assert local.checks()[f"duplicate:{renamed}"].output == "own" != local.checks()[other].output
                with pytest.raises(InvalidRequest, match="duplicate:"):
                    local.remove_check(renamed)

    simulate(scenario())


def test_no_result_is_restored_after_reboot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with run_agent(Servers(), data_dir=tmp_path) as local:
            local.add_service(service("web"))
            local.update_ttl("service:web", "passing", "")
        monkeypatch.setattr(states, "_read_boot_id", lambda: "another boot")
        async with run_agent(Servers(), data_dir=tmp_path) as local:
            assert local.checks()["service:web"].status == "critical"

    simulate(scenario())


def test_first_failure_is_sent_at_once_and_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        servers = Servers()
        async with run_agent(servers) as local:
            local.add_service(service("web", status=""))
            for _ in range(3):
                await settle()
                local.update_ttl("service:web", "critical", "connection refused")
            assert [check.output for check in servers.harness.store.catalog_reads.node_checks(NODE).value] == [
                "connection refused"
            ]

    with caplog.at_level(logging.WARNING):
        simulate(scenario())
    (record,) = caplog.records
    assert record.message == "Check is now critical"
    assert "connection refused" in str(vars(record))


def test_service_does_not_recreate_its_node_without_failing_checks() -> None:
    async def scenario() -> None:
        servers = Servers()
        async with run_agent(servers) as local:
            local.add_check(CheckSpec(name="disk", ttl=TTL, status="critical"))
            await settle()
            await servers.call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node=NODE))
            local.add_service(service("web", token="t"))
            await settle()
            assert not any(servers.history)
            local.update_ttl("disk", "passing", "")
            await settle()
            assert servers.healthy() == {"web"}

    simulate(scenario())


@pytest.mark.parametrize(("is_first_file", "is_second_file"), [(False, False), (False, True), (True, False)])
def test_service_keeps_check_whose_id_another_service_takes(is_first_file: bool, is_second_file: bool) -> None:
    async def scenario() -> None:
        servers = Servers()
        async with run_agent(servers) as local:
            for spec, is_file in ((service("a", "x", "critical"), is_first_file), (service("b", "x"), is_second_file)):
                local.reload_definitions([spec], []) if is_file else local.add_service(spec)
                await settle()
            assert {key: check.service_id for key, check in local.checks().items()} == {"duplicate:x": "a", "x": "b"}
            assert servers.healthy() == {"b"}
            assert not any("a" in healthy for healthy in servers.history)

    simulate(scenario())


def test_alternating_owners_of_check_id_keep_one_check_each() -> None:
    async def scenario() -> None:
        async with run_agent(Servers()) as local:
            for name in "ababab":
                local.add_service(service(name, "x"))
            assert sorted(check.service_id for check in local.checks().values()) == ["a", "b"]
            local.remove_service("b")
            local.add_service(service("a", "x"))
            assert list(local.checks()) == ["x"]

    simulate(scenario())


def test_stored_check_survives_file_that_takes_its_id(tmp_path: Path) -> None:
    async def scenario() -> None:
        local = create_local_state(data_dir=tmp_path)
        local.start([], [])
        local.add_service(service("a", "x", "critical"))
        await local.close()
        local = create_local_state(data_dir=tmp_path)
        local.start([service("b", "x")], [])
        assert {key: check.service_id for key, check in local.checks().items()} == {"duplicate:x": "a", "x": "b"}
        await local.close()

    simulate(scenario())


async def test_check_with_new_target_is_critical_until_it_has_run() -> None:
    hour = Duration.from_seconds(3600)
    local = create_local_state()
    local.start([], [])
    local.add_check(CheckSpec(name="c", tcp="127.0.0.1:1", interval=hour, status="passing"))
    local.add_check(CheckSpec(name="c", tcp="127.0.0.1:1", interval=hour, notes="same target"))
    assert local.checks()["c"].status == "passing"
    passed = asyncio.Event()
    async with await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0) as target:
        local.add_check(CheckSpec(name="c", tcp=f"127.0.0.1:{target.sockets[0].getsockname()[1]}", interval=hour))
        assert local.checks()["c"].status == "critical"
        local.on_change(lambda change: passed.set())
        await asyncio.wait_for(passed.wait(), 30)
        assert local.checks()["c"].status == "passing"
    local.add_check(CheckSpec(name="c", ttl=TTL))
    assert local.checks()["c"].status == "critical"
    await local.close()


@pytest.mark.parametrize(("next_target", "status"), [("old:1", "passing"), ("new:1", "critical")])
def test_stored_result_applies_only_to_the_same_target(tmp_path: Path, next_target: str, status: str) -> None:
    def define(target: str) -> CheckSpec:
        return CheckSpec(check_id="c", name="c", tcp=target, interval=TTL)

    async def scenario() -> None:
        local = create_local_state(data_dir=tmp_path)
        local.start([], [define("old:1")])
        entry = local.check_entries["c"]
        local._states.save(entry.check, "passing", "", entry.spec)
        await local.close()
        local = create_local_state(data_dir=tmp_path)
        local.start([], [define(next_target)])
        assert local.checks()["c"].status == status
        await local.close()

    simulate(scenario())
