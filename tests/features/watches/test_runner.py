"""Watches of a real agent with ACLs. Source: Consul documentation (watches)."""

import base64
import json
import queue
import signal
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from discovery.model.watches import WATCH_TYPES
from tests.framework.agents import Agent
from tests.framework.waiting import TIMEOUT_SECONDS, until

pytestmark = pytest.mark.processes("child processes")

TOKEN = "management-secret"


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    directory = tmp_path_factory.mktemp("watches")
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"master": TOKEN, "agent": TOKEN}}
    (directory / "base.json").write_text(json.dumps({"acl": acl, "connect": {"enabled": True}}))
    agent = Agent(directory, "watching", "-dev", f"-config-dir={directory}")
    try:
        agent.start().ready()
        assert put(agent, "kv/ready", b"") == 200
        yield agent
        assert "Traceback" not in agent.log()
    finally:
        agent.kill()


def put(agent: Agent, path: str, body: object = None) -> int:
    return agent.status_of("PUT", f"/v1/{path}?token={TOKEN}", body)[0]


def configure(agent: Agent, *watches: dict[str, Any], status: int = 200) -> None:
    (agent.log_file.parent / "watches.json").write_text(json.dumps({"watches": [{"token": TOKEN} | watch for watch in watches]}))
    assert put(agent, "agent/reload") == status


def recording(file: Path, watch_type: str, **values: object) -> dict[str, Any]:
    return {"type": watch_type, "args": ["sh", "-c", f"cat /dev/stdin >> {file}"], **values}


def wait_for(file: Path, text: str, count: int = 1) -> list[Any]:
    """Return all results, as soon as they contain `text` `count` times."""

    def read() -> list[Any]:
        content = file.read_text()
        return [json.loads(line) for line in content.splitlines()] if content.count(text) >= count else []

    return until(read, f"{text} in {file.name}")


@pytest.mark.effect_of("watches")
def test_every_watch_type_reports_its_data(agent: Agent, tmp_path: Path) -> None:
    cases: dict[str, tuple[dict[str, Any], str]] = {
        "key": ({"key": "/app/a b"}, '{"Key":"app/a b"'),
        "keyprefix": ({"prefix": "app/", "stale": True}, '"Session":""}]'),
        "services": ({"datacenter": "dc1"}, '"web":["new"]'),
        "nodes": ({"filter": 'Node == "other"'}, '"Node":"other"'),
        "service": ({"service": "web", "tag": "new", "passingonly": True}, '"Port":81'),
        "checks": ({"state": "critical"}, '"CheckID":"disk"'),
        "event": ({"name": "deploy"}, '"Name":"deploy"'),
        "connect_roots": ({}, "BEGIN CERTIFICATE"),
        "connect_leaf": ({"service": "web"}, "/svc/web"),
        "agent_service": ({"service_id": "web"}, '"Port":81'),
    }
    assert cases.keys() == WATCH_TYPES.keys()
    put(agent, "agent/service/register", {"Name": "web", "Port": 80})
    configure(agent, *(recording(tmp_path / name, name, **values) for name, (values, _) in cases.items()))
    first = {name: wait_for(tmp_path / name, "\n")[0] for name in cases}
    assert [first[name] for name in ("key", "nodes", "service", "event")] == [None, [], [], []]
    put(agent, "kv/app/a%20b", b"1")
    put(agent, "agent/service/register", {"Name": "web", "Port": 81, "Tags": ["new"]})
    put(agent, "catalog/register", {"Node": "other", "Address": "127.0.0.9", "Check": {"Name": "disk", "Status": "critical"}})
    put(agent, "event/fire/deploy")
    for name, (_, text) in cases.items():
        wait_for(tmp_path / name, text)
    put(agent, "event/fire/deploy", b"two")
    assert [len(events) for events in wait_for(tmp_path / "event", "dHdv")] == [0, 1, 1]


def test_failed_handler_runs_again_with_next_index(agent: Agent, tmp_path: Path) -> None:
    """The value is longer than the buffer of a pipe, and only one of the handlers reads it."""
    value = b"x" * 400_000
    put(agent, "kv/long", value)
    failing = {"type": "key", "key": "long", "handler": f"echo $CONSUL_INDEX >> {tmp_path}/index; echo oops; exit 3"}
    configure(agent, failing, recording(tmp_path / "long", "key", key="long"), {"type": "nodes", "args": ["/no/program"]})
    assert base64.b64decode(wait_for(tmp_path / "long", "\n")[0]["Value"]) == value
    until(lambda: "exit status 3, output: oops" in agent.log() and "No such file" in agent.log(), "the errors")
    put(agent, "kv/long", b"short")
    assert wait_for(tmp_path / "index", "\n", 2) == [pair["ModifyIndex"] for pair in wait_for(tmp_path / "long", "\n", 2)]


def test_watch_without_permission_gets_no_data(agent: Agent, tmp_path: Path) -> None:
    configure(agent, recording(tmp_path / "denied", "key", key="ready", token=""))
    until(lambda: "status 403: Permission denied" in agent.log(), "the rejection")
    assert not (tmp_path / "denied").exists()


def test_only_valid_reload_replaces_watches(agent: Agent, tmp_path: Path) -> None:
    configure(agent, recording(tmp_path / "old", "key", key="reload"))
    wait_for(tmp_path / "old", "null")
    configure(agent, recording(tmp_path / "new", "key", key="reload"))
    wait_for(tmp_path / "new", "null")
    configure(agent, {"type": "bogus"}, status=500)
    put(agent, "kv/reload", b"1")
    wait_for(tmp_path / "new", "reload")
    assert (tmp_path / "old").read_text() == "null\n"


def test_reload_leaves_unchanged_watch_running(agent: Agent, tmp_path: Path) -> None:
    unchanged = recording(tmp_path / "unchanged", "key", key="unchanged")
    configure(agent, unchanged)
    wait_for(tmp_path / "unchanged", "null")
    configure(agent, recording(tmp_path / "added", "nodes"), unchanged)
    wait_for(tmp_path / "added", "\n")
    put(agent, "kv/unchanged", b"1")
    assert len(wait_for(tmp_path / "unchanged", "unchanged")) == 2


def test_reload_lets_running_handler_finish_first(agent: Agent, tmp_path: Path) -> None:
    script = f"cd {tmp_path}; echo 1 >> steps; while [ ! -e end ] && kill -0 $PPID; do sleep 0.05; done; echo 2 >> steps"
    slow = {"type": "key", "key": "slow", "args": ["sh", "-c", script]}
    configure(agent, slow)
    wait_for(tmp_path / "steps", "1")
    configure(agent, recording(tmp_path / "without", "nodes"))
    wait_for(tmp_path / "without", "\n")
    configure(agent, slow, recording(tmp_path / "other", "nodes"))
    wait_for(tmp_path / "other", "\n")
    (tmp_path / "end").touch()
    assert wait_for(tmp_path / "steps", "2", 2) == [1, 2, 1, 2]


def test_http_handler_receives_result_index_and_headers(agent: Agent) -> None:
    requests: queue.Queue[Any] = queue.Queue()

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            requests.put((self.headers, json.loads(self.rfile.read(int(self.headers["Content-Length"])))))
            self.send_error(503)

    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        config = {"path": f"http://user:url-secret@127.0.0.1:{server.server_port}/", "header": {"x-key": ["header-secret", "b"]}}
        configure(agent, {"type": "key", "key": "ready", "handler_type": "http", "http_handler_config": config})
        headers, pair = requests.get(timeout=TIMEOUT_SECONDS)
        until(lambda: "503 Service Unavailable" in agent.log(), "the error")
    assert (headers["Content-Type"], headers["X-Consul-Index"]) == ("application/json", str(pair["ModifyIndex"]))
    assert headers.get_all("X-Key") == ["header-secret", "b"]
    assert "-secret" not in agent.log() + str(agent.http("GET", f"/v1/agent/self?token={TOKEN}"))


def test_http_handler_is_retried_with_all_missed_events(agent: Agent) -> None:
    statuses = [200, 503, 200]
    bodies: queue.Queue[Any] = queue.Queue()

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            events = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            payloads = [base64.b64decode(event["Payload"]) for event in events]
            # The second event is fired while the first one keeps failing.
            status = 503 if payloads == [b"1"] else statuses.pop(0)
            self.send_response(status)
            self.send_header("Content-Length", "0")
            self.end_headers()
            bodies.put((status, payloads))

    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            config = {"path": f"http://127.0.0.1:{server.server_port}/"}
            configure(agent, {"type": "event", "name": "retried", "handler_type": "http", "http_handler_config": config})
            assert bodies.get(timeout=TIMEOUT_SECONDS) == (200, [])
            put(agent, "event/fire/retried", b"1")
            assert bodies.get(timeout=TIMEOUT_SECONDS) == (503, [b"1"])
            put(agent, "event/fire/retried", b"2")
            while (received := bodies.get(timeout=TIMEOUT_SECONDS))[1] == [b"1"]:
                pass
            assert [received, bodies.get(timeout=TIMEOUT_SECONDS)] == [(503, [b"1", b"2"]), (200, [b"1", b"2"])]
            statuses.append(200)
            put(agent, "event/fire/retried", b"3")
            assert bodies.get(timeout=TIMEOUT_SECONDS) == (200, [b"3"])
        finally:
            server.shutdown()


def test_agent_without_http_port_starts_and_stops_handler(tmp_path: Path) -> None:
    watch = f'watches {{ type = "nodes" args = ["sh", "-c", "echo $$ > {tmp_path}/pid; exec sleep 100"] }}'
    agent = Agent(tmp_path, "closed", "-dev", "-http-port=-1", f"-hcl={watch}").start()
    try:
        [pid] = wait_for(tmp_path / "pid", "\n")
        agent.signal(signal.SIGTERM)
        agent.wait()
    finally:
        agent.kill()
    assert not Path(f"/proc/{pid}").exists()
