"""Long work on the event loop pauses, and long replies are released."""

import asyncio
from collections.abc import Generator

import msgspec
import pytest

from discovery import tasks
from discovery.model.rpc.requests import TxnError, TxnResponse, TxnResult
from discovery.tasks import (
    client_address,
    get_scheduler,
    in_batches,
    join_in_steps,
    release_in_steps,
    run_in_steps,
)


class Reply(msgspec.Struct):
    rows: list[int]
    names: list[str]


@pytest.fixture(autouse=True)
def pause_after_each_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.tasks.scheduler.MAX_WORK_SECONDS", 0.0)


async def count_iterations(work: asyncio.Future[str]) -> int:
    """Return the number of loop iterations until `work` is done."""
    count = 0
    while not work.done():
        count += 1
        await asyncio.sleep(0)
    return count


async def test_generator_runs_with_pauses_and_returns_its_result() -> None:
    def steps() -> Generator[None, None, str]:
        for _ in range(10):
            yield
        return "result"

    task = asyncio.ensure_future(run_in_steps(steps()))
    assert await count_iterations(task) >= 10
    assert task.result() == "result"


async def test_chunks_and_batches_keep_the_order() -> None:
    numbers = list(range(1000))
    assert await join_in_steps(numbers[start : start + 7] for start in range(0, 1000, 7)) == numbers
    assert [number async for batch in in_batches(numbers) for number in batch] == numbers


async def test_only_long_lists_are_released() -> None:
    reply = Reply(rows=list(range(5000)), names=["a", "b"])
    await release_in_steps(reply)
    assert reply == Reply(rows=[], names=["a", "b"])
    await release_in_steps(None)


async def test_ready_requests_of_one_client_do_not_delay_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.tasks.scheduler._MAX_RESUMED", 1)
    finished: list[str] = []

    async def request() -> None:
        if not get_scheduler().has_time():
            await get_scheduler().wait()
        finished.append(client_address.get())

    running = []
    for address in ["10.0.0.1"] * 500 + ["10.0.0.2"]:
        client_address.set(address)
        running.append(asyncio.create_task(request()))
    running[7].cancel()
    await running[-1]
    assert len(finished) < 20
    await asyncio.gather(*running, return_exceptions=True)
    assert finished.count("10.0.0.1") == 499


async def test_release_keeps_the_lists_that_another_reply_uses() -> None:
    reply = TxnResponse(results=[TxnResult()] * 2000, errors=[TxnError()] * 2000)
    await release_in_steps(reply, keep=TxnResponse(errors=reply.errors))
    assert (reply.results, reply.errors) == ([], [TxnError()] * 2000)


class Groups:
    """Group commit that records its groups. They end when `release` is set."""

    def __init__(self) -> None:
        self.started: list[list[str]] = []
        self.release = asyncio.Event()
        self._has_started = asyncio.Event()
        self.tasks = tasks.BackgroundTasks()
        self.commit: tasks.GroupCommit[str] = tasks.GroupCommit(self.tasks, self._execute)

    async def _execute(self, group: list[str]) -> None:
        await self.commit.close(group)
        self.started.append(list(group))
        self._has_started.set()
        await self.release.wait()

    async def add_in_consecutive_iterations(self, *requests: str) -> None:
        for request in requests:
            self.commit.add(request)
            await asyncio.sleep(0)
        while not any(requests[-1] in group for group in self.started):
            self._has_started.clear()
            await self._has_started.wait()


@pytest.mark.parametrize(
    ("previous", "has_ended", "expected"),
    [(["p"], True, [["a"], ["b"]]), (["p"], False, [["a", "b"]]), (["p", "q"], True, [["a", "b"]])],
    ids=["one client", "request in progress", "several clients"],
)
async def test_group_waits_for_further_requests_unless_there_is_one_client(
    monkeypatch: pytest.MonkeyPatch, previous: list[str], has_ended: bool, expected: list[list[str]]
) -> None:
    monkeypatch.setattr("discovery.tasks.group_commit.MAX_WORK_SECONDS", 60.0)
    groups = Groups()
    await groups.add_in_consecutive_iterations(*previous)
    if has_ended:
        groups.release.set()
        await groups.tasks.wait(60)
    await groups.add_in_consecutive_iterations("a", "b")
    await groups.tasks.cancel_all()
    assert groups.started == [previous, *expected]
