"""Alias checks of local and remote services."""

import asyncio
from typing import Any

import pytest

from discovery.local.checks.alias import aggregate_status
from discovery.local.services import LocalState
from discovery.model import methods
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.duration import Duration
from discovery.model.errors import NoLeader
from discovery.model.records import HealthCheck, NodeService, Record
from discovery.model.requests import NodeSpecificRequest
from tests.local.helpers import Catalog, create_local_state, run_ready_tasks, simulate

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
    ],
)
def test_alias_has_worst_status_of_aliased_checks(
    has_service: bool, checks: list[HealthCheck], expected: tuple[str, str]
) -> None:
    assert aggregate_status("web", "", has_service, checks, "self") == expected


def start_local_state(catalog: Catalog | None = None) -> LocalState:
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
        await asyncio.sleep(5)
        assert local.checks()["alias"].output == "Failure checking alias: No cluster leader"
        release_blocking_query.clear()
        catalog.refuse = lambda method, request: None
        await asyncio.sleep(61)
        assert local.checks()["alias"].output == 'Aliased check "C" failing: out'
        local.remove_check("alias")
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
