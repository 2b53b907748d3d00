"""Repeated attempts to join, and their limit."""

import asyncio
from collections.abc import Sequence

import pytest

from discovery.base.errors import RequestFailed
from discovery.daemon.gossip.retry_join import Goal, RetriesExhausted, stay_joined


class Pool:
    """Pool whose attempts have these outcomes: `refused`, `itself`, `client` or `server`. The last one repeats."""

    def __init__(self, *outcomes: str) -> None:
        self.outcomes = list(outcomes)
        self.rejoins = 0
        self.found: set[str] = set()
        self.attempts: list[Sequence[str]] = []
        self.goal = Goal(lambda: "" if "server" in self.found else "no server", lambda: self.found <= {"itself"}, asyncio.Event())

    async def join(self, addresses: Sequence[str], is_rejoin: bool) -> int:
        self.rejoins += is_rejoin
        self.attempts.append(addresses)
        outcome = self.outcomes.pop(0) if len(self.outcomes) > 1 else self.outcomes[0]
        if outcome == "refused":
            raise RequestFailed("connection refused")
        self.found.add(outcome)
        return 1

    def start(self, max_attempts: int = 0, interval: float = 0.0) -> asyncio.Task[None]:
        return asyncio.create_task(
            stay_joined(
                self.join, ["a", "b"], self.goal, cluster="LAN", interval=interval, max_attempts=max_attempts, jitter=float
            )
        )


async def settle() -> None:
    """Let the attempts run. Their pauses are zero."""
    for _ in range(100):
        await asyncio.sleep(0)


@pytest.mark.parametrize("outcome", ["refused", "itself", "client"])
async def test_retry_join_repeats_until_server_is_found(outcome: str) -> None:
    pool = Pool(outcome, outcome, outcome, "server")
    task = pool.start()
    await settle()
    assert pool.attempts == [["a", "b"]] * 4
    assert pool.rejoins == 3
    assert task.cancel()


@pytest.mark.parametrize(("outcome", "error"), [("refused", "connection refused"), ("itself", "no other agent responded")])
async def test_retry_join_fails_after_max_attempts_with_last_error(outcome: str, error: str) -> None:
    pool = Pool(outcome)
    with pytest.raises(RetriesExhausted, match=f"max join retry exhausted after 3 attempts, exiting: {error}"):
        await asyncio.wait_for(pool.start(max_attempts=3), 10)
    assert len(pool.attempts) == 3


async def test_short_first_pauses_do_not_use_up_max_attempts() -> None:
    pool = Pool("refused")
    with pytest.raises(RetriesExhausted):
        await asyncio.wait_for(pool.start(max_attempts=2, interval=30.0), 10)
    assert len(pool.attempts) == 8


async def test_retry_join_begins_again_without_limit_when_server_is_lost() -> None:
    pool = Pool("server", *["refused"] * 5, "server")
    task = pool.start(max_attempts=2)
    await settle()
    pool.found.clear()
    pool.goal.changed.set()
    await settle()
    assert (len(pool.attempts), pool.found) == (7, {"server"})
    assert pool.rejoins == 6
    assert task.cancel()


async def test_retry_join_stops_when_gossip_finds_the_lost_server() -> None:
    pool = Pool("server", "refused")
    task = pool.start()
    await settle()
    pool.found.clear()
    pool.goal.changed.set()
    await settle()
    pool.found.add("server")
    attempts = len(pool.attempts)
    await settle()
    assert len(pool.attempts) == attempts > 1
    assert task.cancel()


async def test_max_attempts_do_not_stop_agent_that_has_a_server() -> None:
    pool = Pool("refused")
    pool.found.add("server")
    task = pool.start(max_attempts=3)
    await settle()
    assert len(pool.attempts) > 3
    assert task.cancel()
