"""TTL checks: updates and expiry."""

import asyncio

import pytest

from discovery.base.errors import InvalidRequest, NotFound, RequestFailed
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.syntax.duration import Duration
from tests.unit.local.helpers import simulate, start_local_state, statuses

TTL = Duration.from_seconds(600)


def test_expired_ttl_check_is_critical_until_next_update() -> None:
    async def scenario() -> None:
        local = start_local_state(None)
        local.add_check(CheckSpec(name="c", ttl=Duration.from_seconds(10), status="passing"))
        await asyncio.sleep(9)
        assert statuses(local)["c"] == ("passing", "")
        await asyncio.sleep(2)
        assert statuses(local)["c"] == ("critical", "TTL expired")
        local.update_ttl("c", "passing", "back")
        await asyncio.sleep(9)
        assert statuses(local)["c"] == ("passing", "back")
        await asyncio.sleep(2)
        assert statuses(local)["c"] == ("critical", "TTL expired (last output before timeout follows): back")
        await local.close()

    simulate(scenario())


def test_registration_restarts_the_ttl_but_a_reload_does_not() -> None:
    async def scenario() -> None:
        local = start_local_state(None)
        ttl = Duration.from_seconds(10)
        for _ in range(2):
            local.reload_definitions([], [CheckSpec(name="file", ttl=ttl, status="passing")])
            local.add_check(CheckSpec(name="api", ttl=ttl, status="passing"))
            await asyncio.sleep(6)
        assert statuses(local) == {"file": ("critical", "TTL expired"), "api": ("passing", "")}
        await local.close()

    simulate(scenario())


def test_ttl_output_is_truncated() -> None:
    async def scenario() -> None:
        local = start_local_state(None)
        local.add_check(CheckSpec(name="c", ttl=TTL, output_max_size=10))
        local.update_ttl("c", "passing", "0123456789abcdef")
        assert statuses(local)["c"] == ("passing", "0123456789 ... (captured 10 of 16 bytes)")
        await local.close()

    simulate(scenario())


def test_only_ttl_checks_accept_updates() -> None:
    async def scenario() -> None:
        local = start_local_state(None)
        local.add_service(ServiceSpec(name="w"))
        local.set_service_maintenance("w", True, "")
        for check_id in ("nope", ""):
            with pytest.raises(NotFound, match=f'^Unknown check ID "{check_id}"'):
                local.update_ttl(check_id, "passing", "")
        with pytest.raises(RequestFailed) as caught:
            local.update_ttl("_service_maintenance:w", "passing", "")
        assert (caught.value.status, caught.value.text) == (400, 'CheckID "_service_maintenance:w" does not have associated TTL')
        local.add_check(CheckSpec(name="c", ttl=TTL))
        with pytest.raises(InvalidRequest, match="Invalid check status: 'blue'"):
            local.update_ttl("c", "blue", "")
        await local.close()

    simulate(scenario())
