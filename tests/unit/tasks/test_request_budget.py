"""The rule of the budget for requests: the largest group of the largest caller gives way."""

import asyncio
import random
from contextlib import suppress

import pytest

from discovery.base.errors import TooManyRequests
from discovery.tasks.request_budget import Owner, RequestBudget, Reservation, get_request_budget

FLOOD = Owner("host", "GET /v1/kv/", "flood", is_waiting=True)


class Requests:
    """Open requests, oldest first."""

    def __init__(self, owner: Owner, *, descriptors: int = 0) -> None:
        self.owner, self._descriptors = owner, descriptors
        self.open: list[Reservation] = []
        self.rejected = 0

    def add(self, count: int = 1, size: int = 10) -> None:
        for _ in range(count):
            self._add_one(size)

    def _add_one(self, size: int) -> None:
        reservation = Reservation(descriptors=self._descriptors)
        try:
            reservation.admit(self.owner, size, lambda _: self.open.remove(reservation))
        except TooManyRequests:
            self.rejected += 1
        else:
            self.open.append(reservation)


def limit(max_bytes: int = 2**30, max_descriptors: int = 2**30) -> RequestBudget:
    budget = get_request_budget()
    budget.max_bytes, budget.max_descriptors = max_bytes, max_descriptors
    return budget


async def settle(budget: RequestBudget) -> None:
    while budget.used_bytes > budget.max_bytes or budget.used_descriptors > budget.max_descriptors:  # noqa: ASYNC110
        await asyncio.sleep(0)


@pytest.mark.parametrize("resource", ["memory", "file descriptors"])
@pytest.mark.parametrize(
    "other",
    [
        FLOOD._replace(address="other"),
        FLOOD._replace(token="other"),
        FLOOD._replace(endpoint="other"),
        FLOOD._replace(is_waiting=False),
        FLOOD._replace(is_consistent=True),
    ],
)
async def test_newest_requests_of_a_flood_make_room_for_another_group(resource: str, other: Owner) -> None:
    budget = limit(max_bytes=8000) if resource == "memory" else limit(max_descriptors=800)
    flood, others = Requests(FLOOD, descriptors=1), Requests(other, descriptors=1)
    flood.add(1000)
    first = list(flood.open)
    assert (len(first), flood.rejected) == (700, 300)
    others.add(100)
    await settle(budget)
    assert flood.open == first, "the last eighth must take requests without ending any"
    others.add(200)
    await settle(budget)
    assert (flood.open, len(others.open), budget.rejections) == (first[:500], 300, 500)
    assert budget.last_rejection is not None
    assert budget.last_rejection[:2] == (FLOOD, resource)


async def test_repeated_request_keeps_its_place() -> None:
    limit(8000)
    flood = Requests(FLOOD)
    flood.add(1000)
    flood.open[0].admit(FLOOD, 11, lambda _: None)
    with pytest.raises(TooManyRequests, match="short of memory, and host holds the most, for GET /v1/kv/"):
        flood.open[1].admit(FLOOD, 5000, lambda _: None)


async def test_essential_requests_give_way_only_if_they_are_the_flood() -> None:
    budget = limit(8000)
    locks = Requests(FLOOD._replace(is_essential=True))
    locks.add(250)
    watches = [Requests(FLOOD._replace(address=f"host{number}")) for number in range(10)]
    for each in watches:
        each.add(100)
    await settle(budget)
    assert len(locks.open) == 250

    for each in watches[1:]:
        for reservation in each.open:
            reservation.release()
    kept = len(watches[0].open)
    locks.add(1000)
    heartbeats = Requests(Owner("host", "PUT /v1/agent/check/pass/"))
    heartbeats.add(20)
    await settle(budget)
    assert (len(locks.open), len(watches[0].open), len(heartbeats.open)) == (700 - kept, kept, 20)


@pytest.mark.parametrize("field", ["address", "token", "endpoint"])
@pytest.mark.parametrize("innocent", [Owner("host", "PUT /v1/agent/check/pass/"), FLOOD._replace(is_essential=True)])
async def test_flood_of_tiny_groups_does_not_displace_other_kinds(field: str, innocent: Owner) -> None:
    budget, others = limit(8000), Requests(innocent)
    for number in range(2000):
        Requests(Owner(**{**FLOOD._asdict(), field: str(number)})).add()
        others.add(number % 100 == 0)
        await settle(budget)
    assert (len(others.open), others.rejected) == (20, 0)


async def test_forwarded_requests_are_not_one_caller() -> None:
    budget = limit(8000)
    forwarded = [Requests(Owner("follower", "KVS.Get", f"token{number}", True, is_forwarded=True)) for number in range(60)]
    for each in forwarded:
        each.add(10)
    direct = Requests(FLOOD)
    direct.add(400)
    await settle(budget)
    assert (sum(len(each.open) for each in forwarded), len(direct.open)) == (600, 100)


async def test_buffer_that_exceeds_the_budget_ends_at_once() -> None:
    limit(8000)
    uploads = Requests(Owner("host", "PUT /v1/kv/"))
    uploads.add(3)
    small, large, growing = uploads.open
    large.resize(5000)
    growing.resize(4000)
    assert uploads.open == [small, growing]


async def test_running_writes_are_never_ended() -> None:
    budget, writes = limit(), Requests(Owner("host", "PUT /v1/kv/"))
    writes.add(10, 10**6)
    for each in writes.open:
        each.is_pinned = True
    limit(10**6).enforce()
    uploads, heartbeats, watches = (Requests(each) for each in (Owner("a", "upload"), Owner("b", "heartbeat"), FLOOD))
    for requests, size in ((writes, 10), (uploads, 500_000), (heartbeats, 10), (watches, 10), (uploads, 10)):
        requests.add(1, size)
    uploads.open[0].resize(500_000)
    await asyncio.sleep(0)
    assert [len(each.open) for each in (writes, uploads, heartbeats, watches)] == [10, 0, 1, 0]
    for each in writes.open:
        each.release()
    watches.add()
    assert (len(watches.open), budget.used_bytes) == (1, 20)


@pytest.mark.parametrize("seed", range(20))
async def test_sums_stay_exact_and_within_the_budget(seed: int) -> None:
    rng, budget = random.Random(seed), limit(20_000, 150)
    owners = [Owner(rng.choice("abc"), rng.choice("xy"), "", *(rng.random() < 0.4 for _ in range(4))) for _ in range(12)]
    groups = [Requests(owner, descriptors=rng.randrange(2)) for owner in owners]
    for _ in range(1000):
        group, step = rng.choice(groups), rng.randrange(10)
        if step < 6:
            group.add(rng.randrange(1, 10), rng.randrange(300))
        with suppress(IndexError):
            if step == 6:
                rng.choice(group.open).resize(rng.randrange(5000))
            elif step == 7:
                group.open.pop().release()
        if step == 8:
            budget.max_bytes = rng.randrange(1000, 40_000)
            budget.enforce()
        await settle(budget)
        held = [reservation for each in groups for reservation in each.open]
        assert (budget.used_bytes, budget.used_descriptors) == (sum(r.size for r in held), sum(r.descriptors for r in held))
    for reservation in held:
        reservation.release()
    assert (budget.used_bytes, budget.used_descriptors, budget._groups) == (0, 0, {})
    assert not any(kind.callers or kind.size or kind.descriptors for kind in budget._kinds)
