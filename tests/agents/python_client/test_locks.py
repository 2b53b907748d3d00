"""The lock of the library, against real servers."""

import asyncio
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from discovery_client import AgentUnavailable, ApiError, AsyncClient, LockConflict, LockLost, PermissionDenied, Response
from tests.framework.installed_programs import find

from .servers import TOKEN, Server, run_server

LONG = 60
"""TTL for tests in which no session may expire."""


class FaultyAgent(AsyncClient):
    """Connection that records renewals, and loses the response to the first `acquire` if `loses_response` is set."""

    def __init__(self, server: Server) -> None:
        super().__init__(server.address, token=TOKEN)
        self.loses_response = False
        self.release_failures: list[Exception] = []
        self.renewal_delay = 0.0
        self.renewals: asyncio.Queue[float] = asyncio.Queue()
        """Start times of the successful renewals."""
        vars(self._connection)["request"] = self._request_with_faults

    async def _request_with_faults(self, method: str, path: str, **options: Any) -> Response:
        if self.release_failures and "release" in options.get("params", ()):
            raise self.release_failures.pop()
        started_at = time.monotonic()
        response = await self.request(method, path, **{**options, "timeout": 90})
        if "/renew/" in path:
            await asyncio.sleep(self.renewal_delay)
            self.renewals.put_nowait(started_at)
        if self.loses_response and "acquire" in options.get("params", ()):
            self.loses_response = False
            raise AgentUnavailable("response lost")
        return response


def read_session(server: Server, key: str) -> str:
    return server.http("GET", f"/v1/kv/{key}")[0].get("Session", "")


async def test_holders_alternate_with_rising_tokens(server: Server, name: str) -> None:
    token = server.create_token(name, f'key "{name}" {{ policy = "write" }} session_prefix "" {{ policy = "write" }}')
    events: list[int] = []

    async def hold(agent: AsyncClient) -> None:
        async with agent.lock(name, ttl=LONG, value=b"me") as held:
            events.append(held.token)
            assert (await agent.request("GET", f"/v1/kv/{name}", params={"raw": ""})).body == b"me"
            events.append(held.token)

    async with server.connect(token) as agent:
        await asyncio.gather(*(hold(agent) for _ in range(4)))
        server.http("DELETE", f"/v1/kv/{name}")
        await hold(agent)
    assert events == sorted(2 * [*set(events)])
    assert len(events) == 10
    assert [session for session in server.http("GET", "/v1/session/list") if name in session["Name"]] == []


async def test_lock_is_released_after_cancellation_and_errors(server: Server, name: str) -> None:
    async def hold() -> None:
        async with agent.lock(name, ttl=LONG):
            is_held.set()
            await asyncio.Future()

    async with server.connect() as agent:
        is_held = asyncio.Event()
        holder = asyncio.create_task(hold())
        await is_held.wait()
        for timeout in (0, 0.2):
            with pytest.raises(TimeoutError, match=f"could not acquire the lock '{name}'"):
                await agent.lock(name, timeout=timeout).__aenter__()
        holder.cancel()
        with pytest.raises(asyncio.CancelledError):
            await holder
        # One attempt is enough, so there is no lock-delay.
        with pytest.raises(TimeoutError, match="of the block"):
            async with agent.lock(name, ttl=LONG, timeout=0):
                raise TimeoutError("of the block")
        assert read_session(server, name) == ""


@pytest.mark.parametrize("ignores_cancellation", [False, True])
@pytest.mark.parametrize("destroyed", ["session", "key"])
async def test_holder_is_cancelled_when_its_lock_is_destroyed(
    server: Server, name: str, destroyed: str, ignores_cancellation: bool
) -> None:
    async def hold() -> None:
        async with agent.lock(name, ttl=LONG):
            session = read_session(server, name)
            server.http(*(("PUT", f"/v1/session/destroy/{session}") if destroyed == "session" else ("DELETE", f"/v1/kv/{name}")))
            try:
                await asyncio.Future()
            except asyncio.CancelledError:
                if not ignores_cancellation:
                    raise

    async with server.connect() as agent:
        with pytest.raises(LockLost, match="session was invalidated" if destroyed == "session" else "key was deleted"):
            await hold()
        task = asyncio.current_task()
        assert task is not None
        assert task.cancelling() == 0
        if destroyed == "session":
            with pytest.raises(TimeoutError):
                await agent.lock(name, ttl=LONG, timeout=0).__aenter__()


async def test_lock_refuses_what_cannot_succeed(server: Server, name: str) -> None:
    server.http("PUT", f"/v1/kv/{name}", b"data")
    async with server.connect() as agent, server.connect("") as anonymous:
        with pytest.raises(LockConflict):
            await agent.lock(name).__aenter__()
        with pytest.raises(PermissionDenied):
            await anonymous.lock(f"{name}/free").__aenter__()
        with pytest.raises(ValueError, match="doubled slashes"):
            await agent.lock(f"{name}//free").__aenter__()
        for ttl in (0, 0.5, 61):
            with pytest.raises(ValueError, match="ttl"):
                await agent.lock(f"{name}/free", ttl=ttl).__aenter__()
    assert server.http("GET", f"/v1/kv/{name}?raw") == b"data"


async def test_lock_is_acquired_after_a_lost_response(server: Server, name: str) -> None:
    async with FaultyAgent(server) as agent:
        agent.loses_response = True
        async with agent.lock(name, ttl=LONG, timeout=LONG - 5):
            assert not agent.loses_response


async def test_lock_excludes_the_lock_command(server: Server, name: str) -> None:
    program = [str(find("consul"))] if server.process.name == "consul" else [sys.executable, "-m", "discovery"]
    flags = [f"-http-addr={server.address}", f"-token={TOKEN}", "-timeout=10ms"]
    async with server.connect() as agent, agent.lock(f"{name}/.lock", ttl=LONG):
        command = await asyncio.create_subprocess_exec(*program, "lock", *flags, name, "true", stderr=asyncio.subprocess.PIPE)
        # With other flags in the key, the command would report a conflict.
        assert b"timeout during lock acquisition" in (await command.communicate())[1]


async def test_lock_lasts_from_the_start_of_its_last_renewal(tmp_path: Path) -> None:
    ttl = 8

    async def hold() -> None:
        async with agent.lock("job", ttl=ttl) as held:
            first_end = held._valid_until
            agent.renewal_delay = 0.3
            started_at = await agent.renewals.get()
            assert first_end < held._valid_until <= started_at + 0.8 * ttl
            server.process.signal(signal.SIGSTOP)
            try:
                await asyncio.Future()
            finally:
                server.process.signal(signal.SIGCONT)
                assert time.monotonic() > first_end
                with pytest.raises(LockLost):
                    held.check()

    with run_server(tmp_path) as server:
        async with FaultyAgent(server) as agent:
            with pytest.raises(LockLost, match="not renewed in time"):
                await hold()


async def test_holder_that_blocks_the_event_loop_learns_of_its_loss(server: Server, name: str) -> None:
    async with server.connect() as agent:
        with pytest.raises(LockLost, match="not renewed in time"):
            async with agent.lock(name, ttl=2):
                time.sleep(0.8 * 2)  # noqa: ASYNC251


@pytest.mark.parametrize("destroyed", ["session", "key"])
def test_synchronous_holder_learns_of_its_loss(server: Server, name: str, destroyed: str) -> None:
    is_reported = threading.Event()

    def hold() -> None:
        with client.lock(name, ttl=LONG, on_lost=is_reported.set) as held:
            assert not held.wait(0)
            session = read_session(server, name)
            server.http(*(("PUT", f"/v1/session/destroy/{session}") if destroyed == "session" else ("DELETE", f"/v1/kv/{name}")))
            assert held.wait(LONG / 2)
            assert is_reported.wait(LONG / 2)
            assert not held.is_held

    with server.connect_synchronously() as client, pytest.raises(LockLost, match=destroyed):
        hold()


def test_threads_alternate_in_a_synchronous_lock(server: Server, name: str) -> None:
    tokens: list[int] = []

    def hold(_: int) -> None:
        with client.lock(name, ttl=LONG, on_lost=tokens.clear) as held:
            tokens.append(held.token)
            with pytest.raises(TimeoutError):
                client.lock(name, timeout=0).__enter__()
            tokens.append(held.token)

    with server.connect_synchronously() as client, ThreadPoolExecutor() as threads:
        list(threads.map(hold, range(3)))
    assert (len(tokens), tokens) == (6, sorted(2 * [*set(tokens)]))
    assert [session for session in server.http("GET", "/v1/session/list") if name in session["Name"]] == []


FORKING = """
import os, sys
from discovery_client import Client

client = Client(sys.argv[1], token=sys.argv[2])
with client.lock(sys.argv[3], ttl=60) as held:
    if not os.fork():
        sys.exit(held.is_held or client.kv.get(held.key) != "")
    assert os.wait()[1] == 0
    assert client.kv.get_entry(held.key).session
"""


def test_forked_process_neither_holds_nor_releases_the_lock(server: Server, name: str) -> None:
    subprocess.run([sys.executable, "-c", FORKING, server.address, TOKEN, name], timeout=120, check=True)


@pytest.mark.parametrize("failure", [AgentUnavailable("refused"), ApiError(500, "No cluster leader")], ids=["away", "no-leader"])
async def test_failed_release_is_repeated_without_a_lock_delay(server: Server, name: str, failure: Exception) -> None:
    async with FaultyAgent(server) as agent:
        async with agent.lock(name, ttl=LONG):
            agent.release_failures.append(failure)
        async with agent.lock(name, ttl=LONG, timeout=LONG / 2):
            assert not agent.release_failures


async def test_result_of_lock_serves_only_one_block(server: Server, name: str) -> None:
    async with server.connect() as agent:
        lock = agent.lock(name, ttl=LONG)
        # As a decorator, it would give the same session to concurrent calls.
        assert not callable(lock)
        async with lock:
            with pytest.raises(RuntimeError, match="already used"):
                await lock.__aenter__()


def test_on_lost_can_use_the_client_after_the_block_has_ended(server: Server, name: str) -> None:
    has_ended, has_written = threading.Event(), threading.Event()

    def report() -> None:
        has_ended.wait()
        client.kv.put(f"{name}/lost", "1")
        has_written.set()

    def hold() -> None:
        with client.lock(name, ttl=LONG, on_lost=report) as held:
            client.kv.delete(name)
            held.wait(LONG / 2)

    with server.connect_synchronously() as client:
        with pytest.raises(LockLost):
            hold()
        has_ended.set()
        assert has_written.wait(10)
