"""A client announces only lasting problems, and a fleet-wide outage causes little gossip."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from discovery.daemon.monitors.client_problems import MAX_ANNOUNCERS, announce_problems, count_announcers
from discovery.model.server_members import FAILED, PROBLEMS_TAG
from discovery.telemetry import Metrics
from tests.framework.server_rig import FakeMember
from tests.framework.virtual.event_loop import in_virtual_time

GOSSIP_SECONDS = 2


class Fleet:
    """Clients that all have the same problems, and check at the same moment."""

    def __init__(self, size: int) -> None:
        self.metrics = Metrics()
        self.members = [FakeMember(name=str(number), address="", tags={PROBLEMS_TAG: ""}) for number in range(size)]
        self.changes: list[str] = []

    def set_tag(self, member: FakeMember, value: str) -> None:
        if value != member.tags[PROBLEMS_TAG]:
            self.changes.append(value)
            asyncio.get_running_loop().call_later(GOSSIP_SECONDS, member.tags.update, {PROBLEMS_TAG: value})

    async def play(self, minutes: str) -> None:
        """Let a minute pass for each character, with a stale answer for each `x`."""
        for minute in minutes:
            self.metrics.dns_stale_queries.inc(minute == "x")
            await asyncio.sleep(60)

    def count(self) -> int:
        return count_announcers(self.members.copy, "stale")


@asynccontextmanager
async def run_fleet(size: int) -> AsyncIterator[Fleet]:
    fleet = Fleet(size)
    announce = partial(announce_problems, fleet.metrics, lambda: asyncio.sleep(0, set[str]()), fleet.members.copy)
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(announce(partial(fleet.set_tag, member))) for member in fleet.members]
        await asyncio.sleep(30)
        yield fleet
        for task in tasks:
            task.cancel()


@in_virtual_time
async def test_tag_changes_only_if_two_checks_agree() -> None:
    async with run_fleet(1) as fleet:
        await fleet.play("..x.x.x.")
        assert fleet.changes == []
        await fleet.play("xx.x.x.")
        assert fleet.changes == ["stale"]
        await fleet.play(".")
        assert fleet.changes == ["stale", ""]


@in_virtual_time
async def test_fleet_wide_problem_changes_few_tags() -> None:
    async with run_fleet(500) as fleet:
        await fleet.play("xxxx")
        assert MAX_ANNOUNCERS <= fleet.count() == len(fleet.changes) <= 50
        await fleet.play(".....")
        assert fleet.count() == 0


@in_virtual_time
async def test_silent_clients_replace_failed_announcers() -> None:
    async with run_fleet(100) as fleet:
        await fleet.play("xxx")
        for member in fleet.members:
            if member.tags[PROBLEMS_TAG]:
                member.status = FAILED
        assert fleet.count() == 0
        await fleet.play("xx")
        assert fleet.count() >= MAX_ANNOUNCERS
