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
    Requests(FLOOD._replace(token="other")).add()
    flood.open[0].admit(FLOOD, 11, lambda _: None)
    with pytest.raises(TooManyRequests, match="short of memory, and host holds the most, for GET /v1/kv/"):
        flood.open[1].admit(FLOOD, 5000, lambda _: None)


async def test_next_request_replaces_the_previous_one_in_the_sums() -> None:
    budget, reservation = limit(), Reservation()
    Requests(FLOOD).add(1, 100)
    other = FLOOD._replace(address="other")
    for owner, size, largest in ((FLOOD, 5000, 5100), (FLOOD, 10, 110), (other, 10, 100)):
        reservation.admit(owner, size, lambda _: None)
        assert (budget.used_bytes, budget.measure_largest_caller()) == (100 + size, largest)


async def test_only_the_first_request_of_a_group_may_use_the_last_eighth() -> None:
    limit(8000)
    uploads = Requests(Owner("host", "PUT /v1/kv/"))
    uploads.add(1, 7500)
    uploads.add(1, 10)
    assert ([each.size for each in uploads.open], uploads.rejected) == ([7500], 1)


async def test_oldest_connection_makes_room_for_a_new_one_at_once() -> None:
    limit(max_descriptors=2)
    connections = [Reservation(descriptors=1) for _ in range(3)]
    for each in connections:
        each.hold(Owner("host", "connection"), 10, lambda _: None)
    assert [each.is_held for each in connections] == [False, True, True]


async def test_group_that_holds_the_scarce_resource_gives_way() -> None:
    budget = limit(max_descriptors=8)
    large, many = Requests(FLOOD._replace(token="large"), descriptors=1), Requests(FLOOD, descriptors=1)
    large.add(2, 5000)
    many.add(5)
    large.add(2, 5000)
    await settle(budget)
    assert (len(large.open), len(many.open)) == (4, 4)


def hold_watches(address: str, count: int, token: str = "") -> Requests:
    requests = Requests(FLOOD._replace(address=address, token=token))
    requests.add(count)
    return requests


async def test_many_tokens_do_not_hide_the_largest_caller() -> None:
    budget = limit()
    for number in range(10):
        hold_watches("host", 10, f"token{number}")
    hold_watches("other", 50)
    assert limit(1000).find_largest(1)[0].owner.address == "host"
    assert budget.measure_largest_caller() == 1000


@pytest.mark.parametrize(("callers", "each", "expected"), [(1, 70, "lock"), (10, 30, "watch")])
async def test_essential_requests_are_protected_unless_one_caller_dominates(callers: int, each: int, expected: str) -> None:
    for number in range(10):
        hold_watches(f"watch{number}", 10)
    for number in range(callers):
        Requests(FLOOD._replace(address=f"lock{number}", is_essential=True)).add(each)
    assert limit(1000).find_largest(1)[0].owner.address.startswith(expected)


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


async def test_growing_upload_displaces_a_larger_flood() -> None:
    budget = limit(8 * 10**6)
    flood, uploads = Requests(FLOOD), Requests(Owner("other", "PUT /v1/kv/"), descriptors=1)
    flood.add(7, 10**6)
    uploads.add()
    uploads.open[0].resize(2 * 10**6)
    await settle(budget)
    assert (len(flood.open), len(uploads.open)) == (6, 1)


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


async def test_running_writes_within_the_budget_do_not_block_watches() -> None:
    limit(8000)
    writes = Requests(Owner("host", "PUT /v1/kv/"))
    writes.add(1, 7500)
    writes.open[0].is_pinned = True
    assert len(hold_watches("other", 1).open) == 1


async def test_flood_of_rejections_is_logged_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.tasks.runtime.monotonic", float)
    logged: list[Owner] = []
    limit(8000).on_logged = logged.append
    Requests(FLOOD).add(1000)
    assert logged == [FLOOD]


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
