"""Leader election in both forms, and the applications of the page."""

import asyncio
import json
import signal
from contextlib import ExitStack
from pathlib import Path
from queue import SimpleQueue
from typing import Any
from urllib.request import urlopen

import pytest

from discovery_client import HeldLock, elections

from . import web_servers
from .servers import KINDS, TOKEN, Server, read_examples, run_server, with_long_consul
from .web_servers import GUNICORN, WAIT_SECONDS, wait_for

LONG = 60
"""TTL for tests in which no session may expire."""


@with_long_consul
def test_next_candidate_leads_after_the_work_has_returned(server: Server, name: str) -> None:
    events: SimpleQueue[str] = SimpleQueue()

    def work(term: HeldLock) -> None:
        events.put("start")
        term.wait()
        events.put(f"end of {client.kv.get(name)}")

    with server.connect_synchronously() as client, client.elect(name, work, name="a", ttl=LONG) as first:
        assert events.get(timeout=WAIT_SECONDS) == "start"
        with client.elect(name, work, name="b", ttl=LONG) as second:
            assert (first.is_leader, second.is_leader, second.read_leader()) == (True, False, "a")
            first.stop()
            assert [events.get(timeout=LONG / 2) for _ in range(2)] == ["end of a", "start"]
            assert (first.is_leader, second.is_leader, first.read_leader()) == (False, True, "b")
        assert first.read_leader() is None


@with_long_consul
async def test_candidate_leads_again_after_an_error_and_a_loss(
    server: Server, name: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(elections, "_PAUSE_SECONDS", 0.01)
    terms: asyncio.Queue[HeldLock] = asyncio.Queue()

    async def work(term: HeldLock) -> None:
        if "mistake" not in caplog.text:
            raise KeyError("mistake")
        terms.put_nowait(term)
        try:
            await asyncio.Future()
        except asyncio.CancelledError:
            return

    async with server.connect() as client, asyncio.timeout(LONG / 2):
        async with client.elect(name, work, ttl=LONG) as election:
            first = await terms.get()
            await client.kv.delete(name)
            assert (await terms.get()).token > first.token
            assert (first.is_held, election.is_leader, await election.read_leader()) == (False, True, election.name)
        assert (election.is_leader, await election.read_leader()) == (False, None)


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_leader_exists_within_seconds_after_an_outage(tmp_path: Path, kind: str) -> None:
    terms: SimpleQueue[HeldLock] = SimpleQueue()
    with (
        run_server(tmp_path, kind) as server,
        server.connect_synchronously() as client,
        client.elect("leader", terms.put, ttl=10),
        client.elect("leader", terms.put, ttl=10),
    ):
        first = terms.get(timeout=WAIT_SECONDS)
        server.process.kill()
        assert first.wait(10)
        server.process.start()
        server.wait_until_ready()
        # The expiry of the old session and its lock-delay would take at least 20 seconds.
        assert terms.get(timeout=8).token > first.token


@pytest.mark.parametrize(
    ("command", "stop_signal"),
    [
        pytest.param("flask --app {directory}/app run --port {{port}}", signal.SIGINT, id="flask"),
        pytest.param("{gunicorn} --chdir {directory} app:app", signal.SIGTERM, id="gunicorn", marks=pytest.mark.long),
        pytest.param("{gunicorn} --chdir {directory} -k gevent app:app", signal.SIGTERM, id="gevent", marks=pytest.mark.long),
    ],
)
@with_long_consul
def test_flask_application_of_the_page_hands_over(server: Server, tmp_path: Path, command: str, stop_signal: int) -> None:
    (tmp_path / "app.py").write_text(read_examples("Elect a leader")[0])
    command = command.format(directory=tmp_path, gunicorn=GUNICORN)
    environment = {"CONSUL_HTTP_ADDR": server.address, "CONSUL_HTTP_TOKEN": TOKEN}

    def show(application: web_servers.Server) -> Any:
        with urlopen(f"http://127.0.0.1:{application.port}/", timeout=WAIT_SECONDS) as response:
            return json.load(response)

    with ExitStack() as stack:
        applications = [stack.enter_context(web_servers.run_server(command, tmp_path, environment)) for _ in range(2)]
        while applications:
            [leader] = wait_for(lambda: [one for one in applications if show(one)["is_leader"]], "a leader")
            assert {show(one)["leader"] for one in applications} == {show(leader)["me"]}
            session = server.http("GET", "/v1/kv/elections/shop")[0]["Session"]
            leader.process.send_signal(stop_signal)
            leader.process.wait(WAIT_SECONDS)
            assert server.http("GET", "/v1/kv/elections/shop")[0].get("Session") != session
            applications.remove(leader)


@with_long_consul
async def test_fastapi_application_of_the_page_leads(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CONSUL_HTTP_ADDR", server.address)
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", TOKEN)
    example = dict[str, Any]()
    exec(read_examples("Elect a leader")[1], example)
    app = example["app"]
    async with app.router.lifespan_context(app):
        await asyncio.to_thread(wait_for, lambda: app.state.election.is_leader, "a leader")
    assert not server.http("GET", "/v1/kv/elections/shop")[0].get("Session")


@with_long_consul
async def test_candidate_leads_again_after_its_work_has_awaited_a_cancelled_task(
    server: Server, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(elections, "_PAUSE_SECONDS", 0.01)
    terms: asyncio.Queue[HeldLock] = asyncio.Queue()

    async def work(term: HeldLock) -> None:
        terms.put_nowait(term)
        cancelled = asyncio.Future[None]()
        cancelled.cancel()
        await cancelled

    async with server.connect() as client, asyncio.timeout(10), client.elect(name, work, ttl=LONG):
        assert (await terms.get()).token < (await terms.get()).token
