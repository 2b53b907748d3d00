"""Check results after restarts, checks on demand, and draining."""

import asyncio
import socket
from pathlib import Path

import pytest

from discovery.base.errors import NotFound, RequestFailed
from discovery.local import states
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.syntax.duration import Duration
from tests.unit.local.helpers import OpenLocalState, WallClock, create_local_state, simulate

SECOND = Duration.from_seconds(1)
TIMEOUT_SECONDS = 10.0


def start_local_state(directory: Path, wall_clock: WallClock, files: list[CheckSpec] | None = None) -> OpenLocalState:
    local = create_local_state(data_dir=directory, wall_clock=wall_clock, enable_script_checks=True)
    local.start([], files or [])
    return local


async def wait_until_passing(local: OpenLocalState, check_id: str) -> None:
    async with asyncio.timeout(TIMEOUT_SECONDS):
        changed = asyncio.Event()
        local.on_change(lambda change: changed.set())
        while local.checks()[check_id].status != "passing":
            await changed.wait()
            changed.clear()


@pytest.fixture
def listener() -> socket.socket:
    made = socket.create_server(("127.0.0.1", 0))
    made.setblocking(False)
    return made


@pytest.mark.parametrize("from_file", [False, True])
@pytest.mark.parametrize(
    ("downtime", "machine_restarted", "expected"), [(0, False, "passing"), (59, False, "passing"), (61, False, ""), (1, True, "")]
)
async def test_check_results_survive_only_short_restarts(
    tmp_path: Path,
    listener: socket.socket,
    monkeypatch: pytest.MonkeyPatch,
    from_file: bool,
    downtime: int,
    machine_restarted: bool,
    expected: str,
) -> None:
    wall_clock, spec = WallClock(), CheckSpec(name="c", tcp=f"127.0.0.1:{listener.getsockname()[1]}", interval=SECOND)
    files = [spec] if from_file else []
    local = start_local_state(tmp_path, wall_clock, files)
    if not from_file:
        local.add_check(spec)
    assert local.checks()["c"].status == "critical"
    await wait_until_passing(local, "c")
    output = local.checks()["c"].output
    await local.close()
    wall_clock.now += downtime
    if machine_restarted:
        monkeypatch.setattr(states, "_BOOT_ID", tmp_path / "checks" / "nothing")
    restarted = start_local_state(tmp_path, wall_clock, files)
    found = restarted.checks()["c"]
    assert (found.status, found.output) == ((expected, output) if expected else ("critical", ""))
    await restarted.close()


async def test_check_results_survive_killed_agent(tmp_path: Path, listener: socket.socket) -> None:
    wall_clock, spec = WallClock(), CheckSpec(name="c", tcp=f"127.0.0.1:{listener.getsockname()[1]}", interval=SECOND)
    killed = start_local_state(tmp_path, wall_clock)
    killed.add_check(spec)
    await wait_until_passing(killed, "c")
    await killed._store.unsynced.flush()
    await killed.wait_until_stored()
    wall_clock.now += 20
    restarted = start_local_state(tmp_path, wall_clock)
    assert restarted.checks()["c"].status == "passing"
    for local in (restarted, killed):
        await local.close()


def test_agent_stores_heartbeats(tmp_path: Path) -> None:
    async def scenario() -> None:
        wall_clock = WallClock()
        local = start_local_state(tmp_path, wall_clock)
        await local.wait_for_results()
        heartbeat_file = next((tmp_path / "checks" / "alive").iterdir())
        first = heartbeat_file.read_bytes()
        wall_clock.now += 10
        await asyncio.sleep(states.HEARTBEAT_SECONDS + 0.1)
        assert heartbeat_file.read_bytes() != first
        await local.close()

    simulate(scenario())


def test_results_of_removed_checks_are_deleted(tmp_path: Path) -> None:
    async def before() -> None:
        local = start_local_state(tmp_path, WallClock(), [CheckSpec(name="c", ttl=Duration.from_seconds(60))])
        local.update_ttl("c", "passing", "")
        await local.close()

    async def after() -> None:
        await start_local_state(tmp_path, WallClock()).close()

    simulate(before())
    assert list((tmp_path / "checks" / "state").iterdir())
    simulate(after())
    assert not list((tmp_path / "checks" / "state").iterdir())


# --- Runs on demand --------------------------------------------------------------------------------------------------


async def test_check_runs_on_demand(tmp_path: Path) -> None:
    flag = tmp_path / "flag"
    local = start_local_state(tmp_path / "data", WallClock())
    hour = Duration.from_seconds(3600)
    local.add_check(CheckSpec(name="c", args=["test", "-e", str(flag)], interval=hour, failures_before_critical=2))
    flag.touch()
    found = await local.run_check("c")
    assert (found.check_id, found.status, found.published) == ("c", "passing", "passing")
    assert local.checks()["c"].status == "passing"
    flag.unlink()
    found = await local.run_check("c")
    assert (found.status, found.published) == ("warning", "warning")
    await local.close()


async def test_only_periodic_checks_run_on_demand(tmp_path: Path) -> None:
    local = start_local_state(tmp_path, WallClock())
    local.add_check(CheckSpec(name="ttl", ttl=SECOND))
    with pytest.raises(NotFound, match='Unknown check ID "nope"'):
        await local.run_check("nope")
    with pytest.raises(RequestFailed, match='CheckID "ttl" is not run by the agent'):
        await local.run_check("ttl")
    await local.close()


# --- Draining --------------------------------------------------------------------------------------------------------


def test_draining_service_is_critical_then_deregistered(tmp_path: Path) -> None:
    async def scenario() -> None:
        local = start_local_state(tmp_path, WallClock())
        local.add_service(ServiceSpec(name="web", check=CheckSpec(ttl=SECOND, status="passing")))
        local.drain_service("web", 30.0, "new version")
        maintenance = local.checks()["_service_maintenance:web"]
        assert (maintenance.status, maintenance.notes) == (
            "critical",
            "Draining: deregistered at 2027-01-15 08:00:30 UTC. new version",
        )
        await asyncio.sleep(29.9)
        assert "web" in local.services()
        await asyncio.sleep(0.2)
        assert (local.services(), local.checks()) == ({}, {})
        with pytest.raises(NotFound):
            local.drain_service("web", 30.0, "")
        await local.close()

    simulate(scenario())


def test_drain_during_maintenance_shows_its_time_and_keeps_the_reason(tmp_path: Path) -> None:
    async def scenario() -> None:
        local = start_local_state(tmp_path, WallClock())
        local.add_service(ServiceSpec(name="web"))
        local.set_service_maintenance("web", True, "old kernel")
        for wait, time in ((600.0, "08:10:00"), (60.0, "08:01:00")):
            local.drain_service("web", wait, "")
            notes = local.checks()["_service_maintenance:web"].notes
            assert notes == f"Draining: deregistered at 2027-01-15 {time} UTC. old kernel"
        await local.close()

    simulate(scenario())


def test_leaving_maintenance_cancels_draining(tmp_path: Path) -> None:
    async def scenario() -> None:
        local = start_local_state(tmp_path, WallClock())
        local.add_service(ServiceSpec(name="web"))
        local.drain_service("web", 30.0, "")
        local.set_service_maintenance("web", False, "")
        await asyncio.sleep(60)
        assert "web" in local.services()
        assert local.checks() == {}
        local.drain_service("web", 30.0, "")
        await asyncio.sleep(20)
        local.drain_service("web", 30.0, "")
        await asyncio.sleep(20)
        assert "web" in local.services(), "the second call restarted the timer"
        await asyncio.sleep(11)
        assert "web" not in local.services()
        await local.close()

    simulate(scenario())


@pytest.mark.parametrize(("downtime", "remaining"), [(10, 20.0), (300, 0.0)])
def test_draining_continues_after_restart(tmp_path: Path, downtime: int, remaining: float) -> None:
    wall_clock = WallClock()

    async def before() -> None:
        local = start_local_state(tmp_path, wall_clock)
        local.add_service(ServiceSpec(name="web"))
        local.drain_service("web", 30.0, "")
        await local.close()

    async def after() -> None:
        local = start_local_state(tmp_path, wall_clock)
        if remaining:
            await asyncio.sleep(remaining - 0.1)
            assert local.checks()["_service_maintenance:web"].status == "critical"
        await asyncio.sleep(0.2)
        assert local.services() == {}
        await local.close()
        assert not list((tmp_path / "services" / "draining").iterdir())

    simulate(before())
    wall_clock.now += downtime
    simulate(after())


@pytest.mark.parametrize(("owner", "expected"), [("web", "passing"), ("WEB", "passing"), ("db", "critical")])
async def test_stored_result_applies_only_to_the_same_service(tmp_path: Path, owner: str, expected: str) -> None:
    check = CheckSpec(check_id="alive", ttl=Duration.from_seconds(3600))
    before = create_local_state(data_dir=tmp_path)
    before.start([ServiceSpec(name="web", check=check)], [])
    before.update_ttl("alive", "passing", "")
    await before.close()
    after = create_local_state(data_dir=tmp_path)
    after.start([ServiceSpec(name=owner, check=check)], [])
    await after.close()
    assert after.checks()["alive"].status == expected
