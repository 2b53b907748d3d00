"""Alias checks of local and remote services."""

import asyncio
import random
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.acl.identity import PermissionDenied
from discovery.base.errors import NoLeader
from discovery.local.checks.alias import aggregate_status
from discovery.local.registry import Registry
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.records import HealthCheck, NodeService, Record
from discovery.model.rpc import methods
from discovery.model.rpc.requests import NodeSpecificRequest
from discovery.syntax.duration import Duration
from tests.unit.local.helpers import NODE, Catalog, OpenLocalState, create_local_state, run_ready_tasks, simulate

TTL = Duration.from_seconds(100_000)


def check(check_id: str, status: str, service_id: str = "web", output: str = "out") -> HealthCheck:
    return HealthCheck(check_id=check_id, name=check_id.upper(), status=status, service_id=service_id, output=output)


@pytest.mark.parametrize(
    ("has_service", "checks", "expected"),
    [
        (True, [], ("passing", "No checks found.")),
        (True, [check("a", "passing")], ("passing", "All checks passing.")),
        (True, [check("a", "warning")], ("warning", 'Aliased check "A" failing: out')),
        (True, [check("a", "warning"), check("b", "critical")], ("critical", 'Aliased check "B" failing: out')),
        (True, [check("a", "passing"), check("n", "critical", "")], ("critical", 'Aliased check "N" failing: out')),
        (True, [check("o", "critical", "other")], ("passing", "No checks found.")),
        (True, [check("self", "critical")], ("passing", "No checks found.")),
        (False, [], ("critical", "Service web could not be found on node ")),
        (False, [check("n", "warning", "")], ("critical", "Service web could not be found on node ")),
    ],
)
def test_alias_has_worst_status_of_aliased_checks(
    has_service: bool, checks: list[HealthCheck], expected: tuple[str, str]
) -> None:
    assert aggregate_status("web", "", has_service, checks, "self") == expected


def start_local_state(catalog: Catalog | None = None) -> OpenLocalState:
    local = create_local_state(catalog)
    local.start([], [])
    return local


def test_local_alias_is_updated_at_once() -> None:
    async def scenario() -> None:
        local = start_local_state()
        local.add_check(CheckSpec(id="alias", name="alias", alias_service="web"))
        await run_ready_tasks()
        assert local.checks()["alias"].output == "Service web could not be found on node "
        local.add_service(ServiceSpec(name="web", check=CheckSpec(ttl=TTL, name="c")))
        await run_ready_tasks()
        assert (local.checks()["alias"].status, local.checks()["alias"].type) == ("critical", "alias")
        local.update_ttl("service:web", "passing", "")
        await run_ready_tasks()
        assert (local.checks()["alias"].status, local.checks()["alias"].output) == ("passing", "All checks passing.")
        local.add_service(ServiceSpec(name="other", check=CheckSpec(ttl=TTL)))
        await run_ready_tasks()
        assert local.checks()["alias"].status == "passing"
        local.set_node_maintenance(True, "")
        await run_ready_tasks()
        assert local.checks()["alias"].output == 'Aliased check "Node Maintenance Mode" failing: '
        local.remove_check("alias")
        local.set_node_maintenance(False, "")
        await run_ready_tasks()
        await local.close()

    simulate(scenario())


def test_mutual_aliases_reach_stable_state() -> None:
    async def scenario() -> None:
        local = start_local_state()
        for name, other in (("a", "b"), ("b", "a")):
            checks = [CheckSpec(check_id=f"to-{other}", name=f"to-{other}", alias_service=other)]
            local.add_service(ServiceSpec(name=name, checks=checks))
        local.add_check(CheckSpec(name="bad", service_id="a", ttl=TTL))
        await asyncio.sleep(1)
        checks_before = dict(local.checks())
        await asyncio.sleep(1)
        assert local.checks() == checks_before
        assert max(len(check.output) for check in checks_before.values()) <= 4096
        await local.close()

    simulate(scenario())


def test_remote_alias_watches_catalog_despite_failures() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        catalog.services = {"web": NodeService(id="web", service="web")}
        catalog.checks = {"c": check("c", "passing"), "serfHealth": check("serfHealth", "passing", "")}
        blocking_query_received = asyncio.Event()
        release_blocking_query = asyncio.Event()

        class BlockingCatalog(Catalog):
            async def call(self, method: str, request: Record) -> Any:
                assert isinstance(request, NodeSpecificRequest)
                if method == methods.HEALTH_NODE_CHECKS and request.min_query_index:
                    blocking_query_received.set()
                    await release_blocking_query.wait()
                return await catalog.call(method, request)

        local = start_local_state(BlockingCatalog())
        local.add_check(CheckSpec(name="alias", alias_service="web", alias_node="node2"))
        await blocking_query_received.wait()
        assert (local.checks()["alias"].status, local.checks()["alias"].output) == ("passing", "All checks passing.")
        assert {getattr(request, "node", "") for _, _, request in catalog.calls} == {"node2"}
        catalog.checks["c"] = check("c", "critical")
        release_blocking_query.set()
        await run_ready_tasks()
        assert local.checks()["alias"].output == 'Aliased check "C" failing: out'
        catalog.refuse = lambda method, request: NoLeader()
        await asyncio.sleep(25)
        assert local.checks()["alias"].output == 'Aliased check "C" failing: out'
        await asyncio.sleep(60)
        assert local.checks()["alias"].output == "Failure checking alias: No cluster leader"
        release_blocking_query.clear()
        catalog.refuse = lambda method, request: None
        await asyncio.sleep(61)
        assert local.checks()["alias"].output == 'Aliased check "C" failing: out'
        local.remove_check("alias")
        await local.close()

    simulate(scenario())


def test_only_a_rejected_token_fails_an_alias_at_once() -> None:
    async def scenario() -> None:
        class SlowCatalog(Catalog):
            async def call(self, method: str, request: Record) -> Any:
                await asyncio.sleep(0.1)
                return await super().call(method, request)

        catalog = SlowCatalog()
        catalog.checks = {"serfHealth": check("serfHealth", "passing", "")}
        local = start_local_state(catalog)
        local.add_check(CheckSpec(name="alias", alias_node="node2"))
        # Short outages do not add up.
        for error, status in [*[(NoLeader(), "passing")] * 3, (PermissionDenied("Permission denied"), "critical")]:
            catalog.refuse = lambda method, request: None
            await asyncio.sleep(30)
            catalog.refuse = lambda method, request, error=error: error
            await asyncio.sleep(20)
            assert local.checks()["alias"].status == status
        await local.close()

    simulate(scenario())


def test_alias_of_unknown_node_is_critical() -> None:
    async def scenario() -> None:
        class IdleCatalog(Catalog):
            async def call(self, method: str, request: Record) -> Any:
                assert isinstance(request, NodeSpecificRequest)
                if request.min_query_index:
                    await asyncio.Event().wait()
                return await super().call(method, request)

        local = start_local_state(IdleCatalog())
        local.add_check(CheckSpec(name="alias", alias_node="typo"))
        await asyncio.sleep(1)
        assert (local.checks()["alias"].status, local.checks()["alias"].output) == ("critical", "Node typo could not be found")
        await local.close()

    simulate(scenario())


class CountingCatalog(Catalog):
    """Catalog that shows the checks of `source` as those of every node. Its blocking queries end after a second."""

    source: OpenLocalState | None = None

    async def call(self, method: str, request: Any) -> Any:
        if request.min_query_index:
            await asyncio.sleep(1)
        if self.source is not None:
            self.checks = dict(self.source.checks())
            self.services = {name: NodeService(id=name, service=name) for name in self.source.services()}
        return await super().call(method, request)


def list_reachable(start: str, aliases: dict[str, tuple[str, str]]) -> set[str]:
    """Return the services that an alias of `start` depends on. `aliases` has the service and the target of each alias."""
    found = {start, ""}
    while further := {target for owner, target in aliases.values() if owner in found} - found:
        found |= further
    return found


@pytest.mark.parametrize("seed", range(20))
def test_generated_aliases_have_worst_status_of_all_checks_that_they_lead_to(seed: int) -> None:
    async def scenario() -> None:
        rng, local, order = random.Random(seed), start_local_state(), ["passing", "warning", "critical"]
        statuses = dict.fromkeys(["", *"abcdef"], "passing")
        aliases: dict[str, tuple[str, str]] = {}
        for name in statuses:
            if name:
                local.add_service(ServiceSpec(name=name))
            local.add_check(CheckSpec(name=f"ttl-{name}", service_id=name, ttl=TTL, status="passing"))
        for _ in range(40):
            name, check_id, choice = rng.choice(["", *"abcdef" * 3]), f"alias-{rng.randrange(9)}", rng.random()
            if choice < 0.45:
                target = rng.choice(["missing", "", *"abcdef" * 3])
                aliases[check_id] = (name, target)
                local.remove_check(check_id)
                spec = CheckSpec(name=check_id, service_id=name, alias_service=target.upper(), alias_node=NODE)
                local.add_check(replace(spec, status=rng.choice(order)))
            elif choice < 0.55:
                aliases.pop(check_id, None)
                local.remove_check(check_id)
            else:
                statuses[name] = rng.choice(["passing", "passing", *order])
                local.update_ttl(f"ttl-{name}", statuses[name], "")
            if rng.random() < 0.7:
                await run_ready_tasks()
                for check_id, (_, target) in aliases.items():
                    worst = max((statuses.get(each, "critical") for each in list_reachable(target, aliases)), key=order.index)
                    assert local.checks()[check_id].status == worst
        await local.close()

    simulate(scenario())


@pytest.mark.parametrize("shape", ["own service", "ring", "chain", "node"])
def test_one_change_updates_each_local_alias_once(shape: str, monkeypatch: pytest.MonkeyPatch) -> None:
    count, published = 60, list[str]()
    set_result = Registry.set_result

    def record(registry: Registry, check_id: str, status: str, output: str, now: float) -> None:
        published.append(check_id)
        set_result(registry, check_id, status, output, now)

    monkeypatch.setattr(Registry, "set_result", record)

    async def scenario() -> None:
        local = start_local_state()
        for number in range(count + 1):
            local.add_service(ServiceSpec(name=f"s{number}"))
        local.add_check(CheckSpec(name="ttl", service_id="s0", ttl=TTL))
        for number in range(count):
            owner = {"own service": "s0", "ring": f"s{(number + 1) % count}", "chain": f"s{number + 1}", "node": ""}[shape]
            target = "s0" if shape == "own service" else f"s{number}"
            local.add_check(CheckSpec(name=f"alias-{number}", service_id=owner, alias_service=target))
        for status in ("critical", "passing", "warning"):
            published.clear()
            local.update_ttl("ttl", status, "")
            await run_ready_tasks()
            assert len(published) == count + 1
            assert {each.status for each in local.checks().values()} == {status}
            assert max(len(each.output) for each in local.checks().values()) < 200
        await local.close()

    simulate(scenario())


def test_outputs_of_cycle_through_catalog_stop_growing() -> None:
    async def scenario() -> None:
        catalog = CountingCatalog()
        local = catalog.source = start_local_state(catalog)
        for name, other in ("ab", "bc", "ca"):
            local.add_service(ServiceSpec(name=name, check=CheckSpec(name=name, alias_service=other, alias_node="node2")))
        await asyncio.sleep(10)
        before = dict(local.checks())
        await asyncio.sleep(10)
        assert local.checks() == before
        assert {each.status for each in before.values()} == {"critical"}
        await local.close()

    simulate(scenario())


def test_remote_aliases_with_same_node_and_token_share_their_queries() -> None:
    async def scenario() -> None:
        catalog = CountingCatalog()
        local = start_local_state(catalog)
        for number in range(20):
            catalog.services[f"s{number}"] = NodeService(id=f"s{number}", service="web")
            spec = CheckSpec(name=f"alias-{number}", alias_service=f"s{number}", alias_node="node2")
            local.add_check(replace(spec, token=f"token-{number % 2}"))
            await run_ready_tasks()
            assert local.checks()[spec.name].status == "passing"
        local.remove_check("alias-19")
        catalog.calls.clear()
        catalog.checks["c"] = check("c", "critical", "s3")
        await asyncio.sleep(1.5)
        assert sorted(getattr(request, "token", "") for _, _, request in catalog.calls) == ["token-0"] * 2 + ["token-1"] * 2
        assert [name for name, each in local.checks().items() if each.status != "passing"] == ["alias-3"]
        for name in list(local.checks()):
            local.remove_check(name)
        catalog.calls.clear()
        await asyncio.sleep(5)
        assert not catalog.calls
        await local.close()

    simulate(scenario())
