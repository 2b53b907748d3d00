"""Anti-entropy in virtual time, with an in-memory catalog."""

import asyncio
import itertools
from itertools import pairwise
from typing import Any

import msgspec
import pytest

from discovery.acl.identity import PermissionDenied, TokenUnchecked
from discovery.acl.settings import TokenSlots
from discovery.base.errors import NoLeader, NoServers, RemoteError, RequestFailed
from discovery.local.anti_entropy import scale_factor
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.records import HealthCheck, Node, NodeService, Record
from discovery.model.rpc import methods
from discovery.model.rpc.requests import DeregisterRequest, NodeSpecificRequest, RegisterRequest
from discovery.syntax.duration import Duration
from tests.unit.local.helpers import IDENTITY, Agent, Catalog, now, run_ready_tasks, simulate

TTL = Duration.from_seconds(100_000)


def test_first_full_sync_registers_node_and_removes_stale_entries() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        catalog.services = {
            "consul": NodeService(id="consul", service="consul"),
            "stale": NodeService(id="stale", service="stale"),
        }
        catalog.checks = {
            "serfHealth": HealthCheck(check_id="serfHealth"),
            "stale": HealthCheck(check_id="stale"),
            "of-stale": HealthCheck(check_id="of-stale", service_id="stale"),
        }
        async with Agent(catalog):
            assert set(catalog.services) == {"consul"}
            assert set(catalog.checks) == {"serfHealth"}
            assert catalog.node is not None
            assert (catalog.node.id, catalog.node.address, catalog.node.meta) == (IDENTITY.id, "127.0.0.1", IDENTITY.meta)

    simulate(scenario())


def test_later_full_sync_allows_slightly_stale_reads() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        agent = Agent(catalog, tokens=TokenSlots(default="d", agent="a"))
        agent.syncer.start()
        await run_ready_tasks()
        catalog.clear_calls()
        agent.syncer.request_full_sync(stagger=False)
        await run_ready_tasks()
        (_, first, services), (_, second, checks) = catalog.calls[:2]
        assert (first, second) == (methods.CATALOG_NODE_SERVICE_LIST, methods.HEALTH_NODE_CHECKS)
        assert services == checks
        assert isinstance(services, NodeSpecificRequest)
        assert (services.allow_stale, services.max_stale_duration, services.token) == (True, 2 * 10**9, "a")
        await agent.syncer.stop()
        await agent.local.close()

    simulate(scenario())


def test_simultaneous_changes_are_pushed_together_at_once() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            at = now()
            agent.local.add_service(ServiceSpec(name="web", port=80, check=CheckSpec(ttl=TTL)))
            agent.local.add_service(ServiceSpec(name="db", checks=[CheckSpec(ttl=TTL), CheckSpec(ttl=TTL)]))
            agent.local.update_ttl("service:web", "passing", "fine")
            await run_ready_tasks()
            assert now() == at
            web, db = catalog.writes()
            assert isinstance(web, RegisterRequest)
            assert isinstance(db, RegisterRequest)
            assert web.service is not None
            assert web.check is not None
            assert (web.service.id, web.check.status, web.checks, web.skip_node_update) == ("web", "passing", None, True)
            assert [check.check_id for check in db.checks or []] == ["service:db:1", "service:db:2"]
            assert (db.node, db.address, db.id) == ("node1", "127.0.0.1", IDENTITY.id)

    simulate(scenario())


def test_waiting_request_finds_its_change_in_the_catalog() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            at = now()
            agent.local.add_service(ServiceSpec(name="web"))
            await agent.syncer.wait_for_sync()
            assert (set(catalog.services), now()) == ({"web"}, at)

    simulate(scenario())


def test_bulk_registration_stops_waiting_for_each_sync() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            for number in range(120):
                agent.local.add_service(ServiceSpec(name=f"s{number}"))
                await agent.syncer.wait_for_sync()
            assert len(catalog.services) == 100
            await asyncio.sleep(1)
            assert len(catalog.services) == 120

    simulate(scenario())


def test_stalled_sync_delays_only_the_first_request() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            at = now()
            agent.syncer.pause()
            for name in ("a", "b", "c"):
                agent.local.add_service(ServiceSpec(name=name))
                await agent.syncer.wait_for_sync()
            assert now() - at == pytest.approx(1)
            agent.syncer.resume()
            await run_ready_tasks()
            agent.local.add_service(ServiceSpec(name="d"))
            await agent.syncer.wait_for_sync()
            assert "d" in catalog.services

    simulate(scenario())


def test_first_service_registration_contains_changed_node() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        agent = Agent(catalog)
        agent.local.add_service(ServiceSpec(name="web"))
        agent.local.add_service(ServiceSpec(name="db"))
        agent.syncer.start()
        await run_ready_tasks()
        writes = [request for request in catalog.writes() if isinstance(request, RegisterRequest)]
        assert [(request.service and request.service.id, request.skip_node_update) for request in writes] == [
            ("web", False),
            ("db", True),
        ]
        await agent.syncer.stop()
        await agent.local.close()

    simulate(scenario())


def test_deregistrations_are_pushed_with_their_tokens() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            agent.local.add_service(ServiceSpec(name="web", token="tok", check=CheckSpec(ttl=TTL)))
            agent.local.add_check(CheckSpec(name="c", ttl=TTL))
            await run_ready_tasks()
            assert (set(catalog.services), set(catalog.checks)) == ({"web"}, {"service:web", "c"})
            catalog.clear_calls()
            agent.local.remove_service("web")
            agent.local.remove_check("c")
            await run_ready_tasks()
            assert (catalog.services, catalog.checks) == ({}, {})
            assert [(request.service_id, request.check_id, request.token) for request in deregistrations(catalog)] == [
                ("web", "", "tok"),
                ("", "c", ""),
            ]

    simulate(scenario())


@pytest.mark.parametrize(("refused", "used"), [((), ["agent"]), (("agent",), ["agent", "deleted"])])
def test_deregistration_uses_token_of_agent_first(refused: tuple[str, ...], used: list[str]) -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog, tokens=TokenSlots(default="default", agent="agent")) as agent:
            agent.local.add_service(ServiceSpec(name="web", token="deleted"))
            await run_ready_tasks()
            catalog.clear_calls()
            catalog.refuse = lambda _, request: (
                RemoteError("Permission denied") if isinstance(request, DeregisterRequest) and request.token in refused else None
            )
            agent.local.remove_service("web")
            await run_ready_tasks()
            assert (catalog.services, [request.token for request in deregistrations(catalog)]) == ({}, used)

    simulate(scenario())


def test_services_from_files_use_their_own_default_token() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog, tokens=TokenSlots(default="default", config_file_service_registration="files")) as agent:
            agent.local.add_service(ServiceSpec(name="api"))
            agent.local.reload_definitions([ServiceSpec(name="file"), ServiceSpec(name="own", token="own")], [])
            await run_ready_tasks()
            requests = [request for request in catalog.writes() if isinstance(request, RegisterRequest)]
            sent = {request.service.id: request.token for request in requests if request.service}
            assert sent == {"api": "default", "file": "files", "own": "own"}

    simulate(scenario())


def deregistrations(catalog: Catalog) -> list[DeregisterRequest]:
    return [request for request in catalog.writes() if isinstance(request, DeregisterRequest)]


def test_unchanged_state_is_not_pushed() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            spec = ServiceSpec(name="web", tags=["a"], meta={"k": "v"}, address="10.0.0.1", check=CheckSpec(ttl=TTL))
            agent.local.add_service(spec)
            await run_ready_tasks()
            catalog.clear_calls()
            agent.local.add_service(spec)
            await asyncio.sleep(600)
            assert catalog.calls
            assert catalog.writes() == []

    simulate(scenario())


def test_push_uses_registration_token_or_default() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog, tokens=TokenSlots(default="default")) as agent:
            agent.local.add_service(ServiceSpec(name="own", token="mine", check=CheckSpec(ttl=TTL)))
            agent.local.add_service(ServiceSpec(name="other", check=CheckSpec(ttl=TTL, token="checks")))
            await run_ready_tasks()
            agent.local.update_ttl("service:other", "passing", "")
            await run_ready_tasks()
            sent = {
                (request.service.id if request.service else "", request.check.check_id if request.check else ""): request.token
                for request in catalog.writes()
                if isinstance(request, RegisterRequest)
            }
            assert sent == {
                ("own", "service:own"): "mine",
                ("other", "service:other"): "default",
                ("", "service:other"): "checks",
            }

    simulate(scenario())


def test_full_syncs_run_about_once_a_minute() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog):
            await asyncio.sleep(1200)
            times = [at for at, method, _ in catalog.calls if method == methods.CATALOG_NODE_SERVICE_LIST]
            gaps = [after - before for before, after in pairwise(times)]
            assert len(gaps) > 8
            assert all(60 <= gap <= 120.1 for gap in gaps)
            assert max(gaps) - min(gaps) > 10

    simulate(scenario())


@pytest.mark.parametrize(("nodes", "factor"), [(0, 1), (1, 1), (128, 1), (129, 2), (256, 2), (257, 3), (512, 3), (8192, 7)])
def test_random_delays_grow_with_cluster_size(nodes: int, factor: int) -> None:
    assert scale_factor(nodes) == factor


def test_full_sync_repairs_foreign_catalog_changes() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            agent.local.add_service(ServiceSpec(name="web", tags=["ours"]))
            await run_ready_tasks()
            catalog.services["foreign"] = NodeService(id="foreign", service="foreign")
            catalog.services["web"] = msgspec.structs.replace(catalog.services["web"], tags=["theirs"])
            catalog.node = msgspec.structs.replace(catalog.node or Node(), meta=None)
            await asyncio.sleep(121)
            assert set(catalog.services) == {"web"}
            assert catalog.services["web"].tags == ["ours"]
            assert catalog.node is not None
            assert catalog.node.meta == IDENTITY.meta

    simulate(scenario())


def test_tag_override_adopts_only_catalog_tags() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            agent.local.add_service(ServiceSpec(name="web", tags=["ours"], enable_tag_override=True, check=CheckSpec(ttl=TTL)))
            await run_ready_tasks()
            catalog.services["web"] = msgspec.structs.replace(catalog.services["web"], tags=["theirs"], port=99)
            await asyncio.sleep(121)
            assert catalog.services["web"].tags == ["theirs"]
            assert catalog.services["web"].port == 0, "the agent overrides everything except the tags"
            assert agent.local.services()["web"].tags == ["theirs"]
            catalog.clear_calls()
            await asyncio.sleep(300)
            assert catalog.writes() == []

    simulate(scenario())


class ElectingCatalog(Catalog):
    """Catalog that treats requests as a server does before its first leader, which it gets after `seconds`."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self._elected_at = now() + seconds

    async def call(self, method: Any, request: Any) -> Any:
        remaining = self._elected_at - now()
        if remaining > 0:
            hold_time = 0 if getattr(request, "allow_stale", False) else 7
            await asyncio.sleep(min(remaining, hold_time))
            if remaining > hold_time:
                raise RemoteError("No cluster leader")
        return await super().call(method, request)


@pytest.mark.parametrize("election_seconds", [0.05, 3, 7.2, 100])
def test_early_registration_is_synced_with_first_leader(election_seconds: float) -> None:
    async def scenario() -> None:
        catalog = ElectingCatalog(election_seconds)
        agent = Agent(catalog)
        agent.local.add_service(ServiceSpec(name="web"))
        async with agent:
            await asyncio.sleep(election_seconds + 0.01)
            assert set(catalog.services) == {"web"}

    simulate(scenario())


def test_early_registration_is_synced_with_first_server() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        catalog.refuse = lambda method, request: NoServers()
        async with Agent(catalog) as agent:
            agent.local.add_service(ServiceSpec(name="web"))
            await run_ready_tasks()
            catalog.refuse = lambda method, request: None
            agent.syncer.request_full_sync()
            await run_ready_tasks()
            assert set(catalog.services) == {"web"}

    simulate(scenario())


def test_agent_that_was_failed_notices_a_late_deregistration_and_then_calms_down() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            agent.local.add_service(ServiceSpec(name="web"))
            await run_ready_tasks()
            catalog.checks["serfHealth"] = HealthCheck(check_id="serfHealth", status="critical", modify_index=7)
            agent.syncer.request_full_sync(stagger=False)
            await run_ready_tasks()
            catalog.services.clear()
            await asyncio.sleep(6)
            assert set(catalog.services) == {"web"}
            catalog.clear_calls()
            await asyncio.sleep(30)
            assert catalog.calls == []

    simulate(scenario())


def test_failed_full_sync_is_retried_soon() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        catalog.refuse = lambda method, request: NoLeader()
        agent = Agent(catalog)
        agent.local.add_service(ServiceSpec(name="web"))
        agent.syncer.start()
        await run_ready_tasks()
        assert catalog.services == {}
        catalog.refuse = lambda method, request: None
        await asyncio.sleep(1.1)
        assert set(catalog.services) == {"web"}
        await agent.syncer.stop()
        await agent.local.close()

    simulate(scenario())


def test_repeated_full_sync_failures_increase_retry_delay() -> None:
    async def scenario() -> None:
        attempts = []
        loop = asyncio.get_running_loop()

        def refuse(method: str, request: object) -> NoLeader:
            if method == methods.CATALOG_NODE_SERVICE_LIST:
                attempts.append(loop.time())
            return NoLeader()

        catalog = Catalog()
        catalog.refuse = refuse
        agent = Agent(catalog)
        agent.syncer.start()
        await asyncio.sleep(300)
        pauses = [later - earlier for earlier, later in itertools.pairwise(attempts)]
        assert 0.5 <= pauses[0] <= 1
        assert all(15 <= pause <= 30 for pause in pauses[5:])
        await agent.syncer.stop()
        await agent.local.close()

    simulate(scenario())


def test_failed_push_is_retried_with_next_change() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            catalog.refuse = lambda method, request: NoLeader()
            agent.local.add_service(ServiceSpec(name="web", check=CheckSpec(ttl=TTL)))
            await run_ready_tasks()
            catalog.refuse = lambda method, request: None
            agent.local.add_service(ServiceSpec(name="db"))
            await run_ready_tasks()
            assert (set(catalog.services), set(catalog.checks)) == ({"web", "db"}, {"service:web"})

    simulate(scenario())


def test_removed_service_is_deregistered_after_lost_response() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:

            def lose_response(method: str, request: Record) -> NoLeader | None:
                if isinstance(request, RegisterRequest) and request.service is not None:
                    catalog.services[request.service.id] = request.service
                    return NoLeader()
                return None

            catalog.refuse = lose_response
            agent.local.add_service(ServiceSpec(name="web"))
            await run_ready_tasks()
            assert set(catalog.services) == {"web"}
            agent.local.remove_service("web")
            await run_ready_tasks()
            assert catalog.services == {}

    simulate(scenario())


def test_removed_check_is_deregistered_after_lost_response() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:

            def lose_response(method: str, request: Record) -> NoLeader | None:
                if isinstance(request, RegisterRequest) and request.check is not None:
                    catalog.checks[request.check.check_id] = request.check
                    return NoLeader()
                return None

            catalog.refuse = lose_response
            agent.local.add_check(CheckSpec(name="c", ttl=TTL))
            await run_ready_tasks()
            agent.local.remove_check("c")
            await run_ready_tasks()
            assert catalog.checks == {}

    simulate(scenario())


def test_failed_push_stops_remaining_pushes() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            catalog.refuse = lambda method, request: NoLeader()
            for number in range(500):
                agent.local.add_service(ServiceSpec(name=f"w{number}"))
            await run_ready_tasks()
            assert 0 < len(catalog.writes()) < 100
            catalog.refuse = lambda method, request: None
            await asyncio.sleep(31)
            assert len(catalog.services) == 500

    simulate(scenario())


@pytest.mark.parametrize("error", [PermissionDenied("Permission denied"), RemoteError("ACL not found")])
def test_denied_push_is_retried_only_by_full_sync(error: RequestFailed) -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            denied = {"web"}

            def refuse(method: str, request: Record) -> RequestFailed | None:
                service = request.service if isinstance(request, RegisterRequest) else None
                return error if service is not None and service.id in denied else None

            catalog.refuse = refuse
            agent.local.add_service(ServiceSpec(name="web"))
            agent.local.add_service(ServiceSpec(name="db"))
            await run_ready_tasks()
            assert set(catalog.services) == {"db"}
            catalog.clear_calls()
            agent.local.add_service(ServiceSpec(name="third"))
            await run_ready_tasks()
            assert len(catalog.writes()) == 1
            denied.clear()
            await asyncio.sleep(121)
            assert set(catalog.services) == {"web", "db", "third"}

    simulate(scenario())


def test_push_is_retried_soon_if_the_server_could_not_check_the_token(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            catalog.refuse = lambda method, request: RemoteError(TokenUnchecked("this server has no leader").text)
            agent.local.add_service(ServiceSpec(name="web"))
            await run_ready_tasks()
            catalog.refuse = lambda method, request: None
            await asyncio.sleep(31)
            assert set(catalog.services) == {"web"}

    simulate(scenario())
    assert "blocked by ACLs" not in caplog.text


def test_deregistration_of_unknown_service_succeeds() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            agent.local.add_service(ServiceSpec(name="web"))
            await run_ready_tasks()
            catalog.refuse = lambda method, request: (
                RemoteError("Unknown service 'web'") if method == methods.CATALOG_DEREGISTER else None
            )
            agent.local.remove_service("web")
            await run_ready_tasks()
            catalog.clear_calls()
            agent.local.add_service(ServiceSpec(name="db"))
            await run_ready_tasks()
            assert len(catalog.writes()) == 1

    simulate(scenario())


def test_output_change_without_status_change_is_delayed() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            agent.local.add_check(CheckSpec(name="c", ttl=TTL, status="passing"))
            await run_ready_tasks()
            agent.local.update_ttl("c", "passing", "first")
            await run_ready_tasks()
            assert catalog.checks["c"].output == "first", "the first result is pushed at once"
            agent.local.update_ttl("c", "passing", "one")
            await asyncio.sleep(149)
            assert catalog.checks["c"].output == "first", "the output is pushed neither at once nor by a full sync"
            agent.local.update_ttl("c", "passing", "two")
            await asyncio.sleep(302)
            assert catalog.checks["c"].output == "two"

    simulate(scenario())


def test_status_change_pushes_output_at_once() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            agent.local.add_check(CheckSpec(name="c", ttl=TTL, status="passing"))
            await run_ready_tasks()
            agent.local.update_ttl("c", "passing", "one")
            agent.local.update_ttl("c", "warning", "two")
            await run_ready_tasks()
            assert (catalog.checks["c"].status, catalog.checks["c"].output) == ("warning", "two")

    simulate(scenario())


def test_zero_update_interval_pushes_output_at_once() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog, check_update_interval=0.0) as agent:
            agent.local.add_check(CheckSpec(name="c", ttl=TTL, status="passing"))
            await run_ready_tasks()
            agent.local.update_ttl("c", "passing", "one")
            await run_ready_tasks()
            assert catalog.checks["c"].output == "one"

    simulate(scenario())


def test_paused_syncer_pushes_after_last_resume() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            agent.syncer.pause()
            agent.syncer.pause()
            agent.local.add_service(ServiceSpec(name="web"))
            await asyncio.sleep(200)
            agent.syncer.resume()
            await run_ready_tasks()
            assert catalog.calls == []
            agent.syncer.resume()
            await run_ready_tasks()
            assert set(catalog.services) == {"web"}

    simulate(scenario())


def test_requested_full_sync_runs_within_seconds() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            agent.syncer.request_full_sync()
            await asyncio.sleep(3.01)
            assert [method for _, method, _ in catalog.calls] == [methods.CATALOG_NODE_SERVICE_LIST, methods.HEALTH_NODE_CHECKS]
            catalog.clear_calls()
            agent.syncer.request_full_sync(stagger=False)
            await run_ready_tasks()
            assert len(catalog.calls) == 2

    simulate(scenario())


def test_services_return_soon_after_wrong_deregistration() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            agent.local.add_service(ServiceSpec(name="web"))
            await run_ready_tasks()
            for _ in range(300):
                agent.syncer.confirm_registration()
                await asyncio.sleep(0.01)
            assert len(catalog.calls) < 20, "many wrong reports cause few syncs"
            for _ in range(3):
                catalog.node, catalog.services, catalog.checks = None, {}, {}
                await asyncio.sleep(0.6)
                assert catalog.node is not None
                assert set(catalog.services) == {"web"}
            catalog.clear_calls()
            await asyncio.sleep(30)
            assert len(catalog.calls) < 20, "frequent syncs end after some seconds"

    simulate(scenario())


def test_full_sync_requested_during_another_is_not_lost() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            agent.syncer.request_full_sync(stagger=False)
            await asyncio.sleep(0)
            assert len(catalog.calls) == 1, "the first of two reads is in progress"
            agent.syncer.request_full_sync(stagger=False)
            await run_ready_tasks()
            assert len(catalog.calls) == 4

    simulate(scenario())


def test_stopped_syncer_pushes_nothing() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            await agent.syncer.stop()
            agent.local.add_service(ServiceSpec(name="web"))
            agent.syncer.request_full_sync(stagger=False)
            await asyncio.sleep(600)
            assert catalog.calls == []

    simulate(scenario())


def test_internal_error_does_not_stop_syncer(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:

            def raise_error(method: str, request: Record) -> None:
                raise ZeroDivisionError

            catalog.refuse = raise_error
            agent.local.add_service(ServiceSpec(name="web"))
            await run_ready_tasks()
            catalog.refuse = lambda method, request: None
            await asyncio.sleep(31)
            assert set(catalog.services) == {"web"}

    simulate(scenario())
    assert any(record.exc_info for record in caplog.records)


def test_changed_node_identity_is_pushed_by_full_sync() -> None:
    async def scenario() -> None:
        catalog = Catalog()
        async with Agent(catalog) as agent:
            agent.syncer.set_identity(msgspec.structs.replace(IDENTITY, meta={"k": "v"}))
            await asyncio.sleep(121)
            assert catalog.node is not None
            assert catalog.node.meta == {"k": "v"}

    simulate(scenario())
