"""Time that counts towards a TTL and towards `deregister_critical_service_after`."""

import asyncio
import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.local.services import REAP_INTERVAL_SECONDS
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.syntax.duration import Duration
from tests.unit.local.helpers import OpenLocalState, WallClock, create_local_state, now, simulate, start_local_state

TTL_SECONDS = 50
TTL = Duration.from_seconds(TTL_SECONDS)


class Restarts:
    """Agent with the TTL check `c` in a file, and a wall clock that follows the virtual time."""

    def __init__(self, directory: Path, status: str = "") -> None:
        self.directory, self.clock, self.status = directory, WallClock(), status
        self.local = self.start()

    def start(self) -> OpenLocalState:
        local = create_local_state(data_dir=self.directory, wall_clock=self.clock)
        local.start([], [CheckSpec(name="c", ttl=TTL, status=self.status)])
        return local

    async def sleep(self, seconds: float) -> None:
        self.clock.now += seconds
        await asyncio.sleep(seconds)

    async def restart(self, seconds: int, *, is_announced: bool) -> None:
        if is_announced:
            self.local.prepare_restart()
        await self.local.close()
        await self.sleep(seconds)
        self.local = self.start()

    async def expect_expiry_in(self, seconds: float) -> None:
        await self.sleep(seconds - 0.5)
        assert self.local.checks()["c"].status == "passing"
        await self.sleep(1)
        assert self.local.checks()["c"].status == "critical"
        await self.local.close()


@settings(max_examples=25, deadline=None)
@given(st.integers(0, TTL_SECONDS - 2), st.integers(0, 59), st.booleans(), st.booleans())
def test_restart_leaves_the_rest_of_the_ttl(age: int, downtime: int, is_announced: bool, has_report: bool) -> None:
    async def scenario(directory: Path) -> None:
        agent = Restarts(directory, "" if has_report else "passing")
        if has_report:
            agent.local.update_ttl("c", "passing", "")
        await agent.sleep(age)
        await agent.restart(downtime, is_announced=is_announced)
        if is_announced or age + downtime < TTL_SECONDS:
            await agent.expect_expiry_in(TTL_SECONDS - age)
        else:
            assert agent.local.checks()["c"].status == "critical"
            await agent.local.close()

    with tempfile.TemporaryDirectory() as directory:
        simulate(scenario(Path(directory)))


@pytest.mark.parametrize("is_announced", [False, True])
def test_frequent_restarts_do_not_keep_a_dead_instance(tmp_path: Path, is_announced: bool) -> None:
    async def scenario() -> None:
        agent = Restarts(tmp_path, "passing")
        for _ in range(3):
            await agent.sleep(20)
            await agent.restart(1, is_announced=is_announced)
        assert agent.local.checks()["c"].status == "critical"
        await agent.restart(3600, is_announced=is_announced)
        await agent.expect_expiry_in(TTL_SECONDS)

    simulate(scenario())


@pytest.mark.parametrize(("new_ttl", "rest"), [(TTL_SECONDS, 20), (10, 10), (80, 50)])
def test_changed_file_leaves_the_rest_of_the_ttl(tmp_path: Path, new_ttl: int, rest: int) -> None:
    async def scenario() -> None:
        agent = Restarts(tmp_path)
        agent.local.update_ttl("c", "passing", "")
        await agent.sleep(30)
        agent.local.reload_definitions([], [CheckSpec(name="c", ttl=Duration.from_seconds(new_ttl), notes="new")])
        await agent.expect_expiry_in(rest)

    simulate(scenario())


def add_failed_service(local: OpenLocalState) -> None:
    local.add_service(
        ServiceSpec(name="web", check=CheckSpec(ttl=TTL, deregister_critical_service_after=Duration.from_seconds(60)))
    )


@given(st.lists(st.tuples(st.booleans(), st.integers(1, 100)), max_size=6), st.integers(0, 100))
def test_only_time_outside_node_maintenance_counts(phases: list[tuple[bool, int]], earlier_maintenance: int) -> None:
    async def scenario() -> None:
        local = start_local_state(None)
        local.set_node_maintenance(True, "")
        await asyncio.sleep(earlier_maintenance)
        add_failed_service(local)
        counted = 0.0
        for is_maintenance, seconds in [*phases, (False, 70)]:
            local.set_node_maintenance(is_maintenance, "")
            started = now()
            await asyncio.sleep(seconds)
            counted += 0 if is_maintenance else now() - started
            if counted <= 60:
                assert "web" in local.services()
            elif not is_maintenance and counted > 60 + REAP_INTERVAL_SECONDS < 60 + seconds:
                assert "web" not in local.services()
        await local.close()

    simulate(scenario())


@pytest.mark.parametrize("is_node", [False, True])
def test_only_node_maintenance_keeps_a_stopped_service_after_a_restart(tmp_path: Path, is_node: bool) -> None:
    async def scenario() -> None:
        local = start_local_state(tmp_path)
        add_failed_service(local)
        if is_node:
            local.set_node_maintenance(True, "")
        else:
            local.set_service_maintenance("web", True, "")
        await local.close()
        local = start_local_state(tmp_path)
        await asyncio.sleep(70)
        assert ("web" in local.services()) == is_node
        await local.close()

    simulate(scenario())
