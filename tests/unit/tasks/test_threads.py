"""Thread pools for dependencies that can hang."""

import asyncio
import subprocess
import sys
import threading
import weakref

import pytest

from discovery.tasks import ThreadPool, threads


async def test_pool_returns_results_and_raises_errors():
    pool = ThreadPool("test", 2)
    assert await pool.run(int, "ff", base=16) == 255
    with pytest.raises(ValueError, match="invalid literal"):
        await pool.run(int, "ff")


async def test_sequential_calls_share_one_thread():
    pool = ThreadPool("test", 8)
    assert len({await pool.run(threading.current_thread) for _ in range(200)}) == 1


async def test_concurrent_calls_use_exactly_the_maximum_of_threads():
    pool = ThreadPool("test", 3)
    barrier = threading.Barrier(3, timeout=60)

    def meet():
        barrier.wait()
        return threading.current_thread()

    assert len(set(await asyncio.gather(*(pool.run(meet) for _ in range(30))))) == 3


def test_cancelled_call_is_released_while_all_threads_hang():
    pool = ThreadPool("test", 1)
    recovered = threading.Event()
    pool.submit(recovered.wait)
    argument = threading.Event()
    reference = weakref.ref(argument)
    assert pool.submit(argument.set).cancel()
    del argument
    assert reference() is None
    recovered.set()


async def test_idle_thread_exits_and_is_replaced(monkeypatch):
    monkeypatch.setattr(threads, "_IDLE_SECONDS", 0.001)
    pool = ThreadPool("test", 1)
    first = await pool.run(threading.current_thread)
    await asyncio.to_thread(first.join, 60)
    assert await pool.run(threading.current_thread) is not first


def test_stuck_thread_does_not_prevent_the_exit():
    code = "import threading; from discovery.tasks import ThreadPool; ThreadPool('test', 1).submit(threading.Event().wait)"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
