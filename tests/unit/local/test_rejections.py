"""The syncer reports what the servers keep rejecting, but neither a short rejection nor an outage."""

import asyncio

import pytest
from msgspec.structs import replace

from discovery.acl.identity import PermissionDenied
from discovery.base.errors import DiscoveryError, InvalidRequest, LowMemory, NoLeader, NoServers, OutcomeUnknown
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.rpc import methods
from discovery.syntax.duration import Duration
from tests.framework.virtual.event_loop import in_virtual_time
from tests.unit.local.helpers import IDENTITY, Agent, Catalog

CHANGES = {
    "service": lambda agent: agent.local.add_service(ServiceSpec(name="new")),
    "check": lambda agent: agent.local.update_ttl("service:web", "passing", ""),
    "removal": lambda agent: agent.local.remove_service("web"),
    "node": lambda agent: agent.syncer.set_identity(replace(IDENTITY, meta={"a": "b"})),
}


def fail_writes(agent: Agent, error: DiscoveryError | None) -> None:
    writes = (methods.CATALOG_REGISTER, methods.CATALOG_DEREGISTER)
    agent.catalog.refuse = lambda method, request: error if method in writes else None


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("error", [PermissionDenied("Permission denied"), LowMemory(80, 70), InvalidRequest("invalid")], ids=repr)
@in_virtual_time
async def test_any_repeated_rejection_is_reported_until_it_ends(change: str, error: DiscoveryError) -> None:
    async with Agent(Catalog()) as agent:
        agent.local.add_service(ServiceSpec(name="web", check=CheckSpec(ttl=Duration.from_seconds(100_000))))
        await agent.syncer.wait_for_sync()
        fail_writes(agent, error)
        CHANGES[change](agent)
        await asyncio.sleep(110)
        assert not agent.syncer.has_lasting_rejection()
        await asyncio.sleep(250)
        assert agent.syncer.has_lasting_rejection()
        fail_writes(agent, None)
        await asyncio.sleep(121)
        assert not agent.syncer.has_lasting_rejection()


@pytest.mark.parametrize("error", [NoLeader(), NoServers(), OutcomeUnknown()], ids=repr)
@in_virtual_time
async def test_outage_is_not_a_rejection(error: DiscoveryError) -> None:
    async with Agent(Catalog()) as agent:
        fail_writes(agent, error)
        agent.local.add_service(ServiceSpec(name="web"))
        await asyncio.sleep(600)
        assert not agent.syncer.has_lasting_rejection()


@in_virtual_time
async def test_rejected_reads_are_reported_until_they_end() -> None:
    async with Agent(Catalog()) as agent:
        agent.catalog.refuse = lambda method, request: PermissionDenied("Permission denied")
        await asyncio.sleep(300)
        assert agent.syncer.has_lasting_rejection()
        agent.catalog.refuse = lambda method, request: None
        await asyncio.sleep(60)
        assert not agent.syncer.has_lasting_rejection()


@in_virtual_time
async def test_short_rejections_of_a_rollout_do_not_add_up() -> None:
    async with Agent(Catalog()) as agent:
        fail_writes(agent, PermissionDenied("Permission denied"))
        for number in range(10):
            agent.local.add_service(ServiceSpec(name=f"web{number}"))
            await asyncio.sleep(100)
            assert not agent.syncer.has_lasting_rejection()
            agent.local.remove_service(f"web{number}")


@in_virtual_time
async def test_short_rejection_is_not_reported_while_a_large_pool_delays_the_retry() -> None:
    async with Agent(Catalog(), nodes=5000) as agent:
        fail_writes(agent, PermissionDenied("Permission denied"))
        agent.local.add_service(ServiceSpec(name="web"))
        await asyncio.sleep(30)
        fail_writes(agent, None)
        for _ in range(60):
            await asyncio.sleep(10)
            assert not agent.syncer.has_lasting_rejection()
