"""The limit for large responses, on virtual time. The expected behaviour is that of the module's docstring."""

import asyncio
from collections import Counter
from contextlib import closing
from typing import NamedTuple

from hypothesis import given
from hypothesis import strategies as st

from discovery.tasks.response_memory import MAX_BYTES, SHARE_BYTES, STALL_SECONDS, Share, get_response_memory
from tests.unit.local.helpers import now, run_ready_tasks, simulate

MIB = 1 << 20


class Request(NamedTuple):
    """Large response. Its client reads it in `steps` seconds, or never if that is None, and may leave after `patience`."""

    client: str
    start: float
    size: int
    steps: int | None
    patience: float | None


REQUESTS = st.builds(
    Request,
    st.sampled_from("abc"),
    st.sampled_from([0.0, 0.5, 1.0, 7.0]),
    st.sampled_from([MIB, 5 * MIB, 10 * MAX_BYTES]),
    st.sampled_from([0, 1, 12, None]),
    st.sampled_from([None, None, 0.0, 0.5, 1.0, 6.0]),
)


@given(st.lists(REQUESTS, max_size=25))
def test_every_reader_gets_its_response_within_the_limit(requests: list[Request]) -> None:
    held: Counter[str] = Counter()

    async def respond(request: Request) -> None:
        await asyncio.sleep(request.start)
        body, task, size = object(), asyncio.current_task(), 0
        assert task is not None

        def set_size(new: int) -> None:
            nonlocal size
            held[request.client] += new - size
            size = new
            assert held[request.client] <= MAX_BYTES // 2
            assert held.total() <= MAX_BYTES

        def disconnect() -> None:
            assert request.steps is None
            task.cancel()

        with closing(Share(request.client)) as share:
            try:
                async with asyncio.timeout(request.patience):
                    await share.acquire()
                    set_size(SHARE_BYTES)
                    await asyncio.sleep(0.5)
                    share.on_stall = disconnect
                    set_size(min(request.size, SHARE_BYTES))
                    share.hold(body, request.size)
                    if request.steps is None:
                        await asyncio.Event().wait()
                    for _ in range(request.steps or 0):
                        await asyncio.sleep(1)
                        share.hold(body, request.size)
            except TimeoutError:
                pass
            finally:
                set_size(0)

    async def scenario() -> None:
        tasks = [asyncio.create_task(respond(request)) for request in requests]
        async with asyncio.timeout(1000):
            await asyncio.gather(*(task for task, request in zip(tasks, requests, strict=True) if request.steps is not None))
        for task in tasks:
            task.cancel()
        assert not any(isinstance(each, Exception) for each in await asyncio.gather(*tasks, return_exceptions=True))
        assert (get_response_memory().used_bytes, get_response_memory().waiting_count) == (0, 0)

    simulate(scenario())


async def start_all(clients: str, admitted: list[Share]) -> list[asyncio.Task[None]]:
    """Start a request for each letter, which then has no progress."""

    async def acquire(share: Share) -> None:
        await share.acquire()
        admitted.append(share)

    tasks = [asyncio.create_task(acquire(Share(client))) for client in clients]
    await run_ready_tasks()
    return tasks


def test_one_client_gets_half_and_waiting_clients_alternate() -> None:
    async def scenario() -> str:
        admitted: list[Share] = []
        tasks = await start_all("aaaaabbccdd", admitted)
        assert [share.client for share in admitted] == list("aabb")
        for position in range(len(tasks)):
            admitted[position].close()
            await run_ready_tasks()
        return "".join(share.client for share in admitted[4:])

    assert simulate(scenario()) == "acdacda"


def test_request_does_not_wait_for_all_earlier_ones_that_stall() -> None:
    """This also ends the wait of two agents for each other."""

    async def scenario() -> None:
        tasks = await start_all("a" * 100, [])
        started = now()
        await Share("a").acquire()
        assert STALL_SECONDS <= now() - started < 1.5 * STALL_SECONDS
        assert sum(task.done() for task in tasks) <= 3

    simulate(scenario())


def test_slow_client_stays_while_memory_is_free() -> None:
    async def scenario() -> None:
        slow, stalls = Share("slow"), []
        slow.on_stall = lambda: stalls.append(now())
        assert slow.try_acquire()
        await start_all("aaaa", [])
        await asyncio.sleep(10 * STALL_SECONDS)
        assert not stalls

    simulate(scenario())


def test_existing_bodies_count_once_and_delay_no_request() -> None:
    async def scenario() -> None:
        memory, bodies, stalls = get_response_memory(), [object() for _ in range(5)], []
        for number in range(1000):
            Share(str(number)).hold(bodies[0], MIB)
        assert memory.used_bytes == MIB
        for body in bodies[1:]:
            share = Share("a")
            share.on_stall = lambda: stalls.append(now())
            share.hold(body, SHARE_BYTES)
        assert Share("a").try_acquire()
        await asyncio.sleep(1.5 * STALL_SECONDS)
        assert (len(stalls), memory.used_bytes) == (4, 0)

    simulate(scenario())


def test_task_that_outlives_its_request_continues() -> None:
    async def scenario() -> None:
        await start_all("aa", [])
        share = Share("a")
        waiting = asyncio.gather(share.acquire(), share.acquire())
        await run_ready_tasks()
        assert get_response_memory().waiting_count == 1
        started = now()
        share.close()
        await waiting
        assert share.try_acquire()
        assert (now(), get_response_memory().used_bytes) == (started, 2 * SHARE_BYTES)

    simulate(scenario())
