"""Registration of applications under real servers."""

import signal
import socket
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from discovery.testing import Agent, run_agent
from discovery_client import Client, Service
from discovery_client.registration import Registration
from tests.framework.ports import free_port

from .web_servers import GUNICORN, UVICORN, WAIT_SECONDS, Server, run_server, wait_for

APPLICATIONS = "tests.agents.python_client.applications"
SERVERS = {
    "aiohttp": APPLICATIONS,
    "aiohttp-uvloop": f"{APPLICATIONS} uvloop",
    "uvicorn": f"{UVICORN} --factory {APPLICATIONS}:create_django_asgi",
    "fastapi": f"{UVICORN} --factory {APPLICATIONS}:create_fastapi",
    "uvicorn-workers": f"{UVICORN} --workers 2 --factory {APPLICATIONS}:create_django_asgi",
    "gunicorn": f"{GUNICORN} --workers 2 {APPLICATIONS}:create_django_wsgi()",
    "gunicorn-preload": f"{GUNICORN} --workers 2 --threads 2 --preload {APPLICATIONS}:create_flask()",
    "gunicorn-uvicorn": (
        f"{GUNICORN} --graceful-timeout 1000 -k uvicorn.workers.UvicornWorker {APPLICATIONS}:create_django_asgi()"
    ),
    "gunicorn-gevent": f"{GUNICORN} -k gevent {APPLICATIONS}:create_flask()",
    "gunicorn-restarts": f"{GUNICORN} --max-requests 3 {APPLICATIONS}:create_flask()",
}


@pytest.fixture(scope="module")
def agent() -> Iterator[Agent]:
    with run_agent({"acl": {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": "secret"}}}) as agent:
        yield agent


def serve(agent: Agent, kind: str, directory: Path, drain_seconds: float = 0) -> AbstractContextManager[Server]:
    """Run a service that is named after `directory`, with the token of its service identity."""
    token = agent.request("PUT", "/v1/acl/token", {"ServiceIdentities": [{"ServiceName": directory.name}]})["SecretID"]
    environment = {**agent.environment, "CONSUL_HTTP_TOKEN": token, "NAME": directory.name, "DRAIN": str(drain_seconds)}
    return run_server(SERVERS[kind], directory, environment)


def list_instances(agent: Agent, directory: Path, query: str = "") -> Any:
    return [entry["Service"] for entry in agent.request("GET", f"/v1/health/service/{directory.name}?{query}")]


def wait_until_passing(agent: Agent, directory: Path) -> Any:
    [instance] = wait_for(lambda: list_instances(agent, directory, "passing"), "the instance to pass its check")
    return instance


@pytest.mark.parametrize("kind", ["aiohttp", "aiohttp-uvloop", "uvicorn", "gunicorn", "gunicorn-preload"])
def test_server_accepts_connections_after_its_deregistration(agent: Agent, kind: str, tmp_path: Path) -> None:
    with serve(agent, kind, tmp_path, drain_seconds=1000) as server:
        instance = wait_until_passing(agent, tmp_path)
        assert (instance["Port"], instance["Tags"]) == (server.port, ["v1"])
        server.process.terminate()
        wait_for(lambda: not list_instances(agent, tmp_path), "the deregistration")
        for _ in range(20):
            assert server.read_process_id()
        # A threaded Gunicorn worker deadlocks if SIGQUIT arrives while it submits a request to its thread pool.
        wait_for(lambda: not server.has_connections(), "the workers to be idle")
        # A second signal ends the draining. It must reach the processes that have loaded the application.
        (server.signal_all if kind == "gunicorn" else server.process.send_signal)(signal.SIGINT)
        server.process.wait(WAIT_SECONDS)


@pytest.mark.parametrize("kind", [pytest.param("fastapi", marks=pytest.mark.long), "gunicorn-gevent"])
def test_server_deregisters_and_stops_at_sigterm(agent: Agent, kind: str, tmp_path: Path) -> None:
    with serve(agent, kind, tmp_path) as server:
        wait_until_passing(agent, tmp_path)
        assert server.read_process_id()
        server.process.terminate()
        # Gunicorn would kill a worker that misses the signal after 120 seconds.
        server.process.wait(WAIT_SECONDS / 2)
        wait_for(lambda: not list_instances(agent, tmp_path), "the deregistration")


def test_registration_can_leave_signals_alone(agent: Agent) -> None:
    numbers = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT)
    handlers = list(map(signal.getsignal, numbers))
    client = Client(agent.environment["CONSUL_HTTP_ADDR"], token="secret")
    reader, writer = socket.socketpair()
    with reader, writer, closing(client):
        writer.setblocking(False)
        previous = signal.set_wakeup_fd(writer.fileno())
        with closing(Registration(Service("own-signals", free_port(), handle_signals=False, client=client))):
            assert signal.set_wakeup_fd(previous) == writer.fileno()
            assert list(map(signal.getsignal, numbers)) == handlers
            wait_for(lambda: agent.request("GET", "/v1/health/service/own-signals"), "the registration")
    wait_for(lambda: not agent.request("GET", "/v1/health/service/own-signals"), "the deregistration")


def list_workers(server: Server) -> set[int]:
    workers = set()
    for child in psutil.Process(server.process.pid).children():
        with suppress(psutil.Error):
            if "resource_tracker" not in " ".join(child.cmdline()):
                workers.add(child.pid)
    return workers


@pytest.mark.parametrize("kind", ["uvicorn-workers", "gunicorn", "gunicorn-preload"])
def test_instance_outlives_the_replacement_of_all_workers(agent: Agent, kind: str, tmp_path: Path) -> None:
    with serve(agent, kind, tmp_path) as server:
        created = wait_until_passing(agent, tmp_path)["CreateIndex"]
        responding: set[int] = set()

        def have_all_responded() -> bool:
            responding.update(server.read_process_id() for _ in range(10))
            workers = list_workers(server)
            return len(workers) == 2 and workers <= responding

        wait_for(have_all_responded, "both workers")
        old = list_workers(server)
        server.process.send_signal(signal.SIGHUP)
        wait_for(lambda: not any(map(psutil.pid_exists, old)), "the old workers to exit")
        wait_for(have_all_responded, "the new workers")
        assert [instance["CreateIndex"] for instance in list_instances(agent, tmp_path)] == [created]
        server.stop()
        wait_for(lambda: not list_instances(agent, tmp_path), "the deregistration")


def test_ctrl_c_stops_uvicorn_worker_of_gunicorn(agent: Agent, tmp_path: Path) -> None:
    with serve(agent, "gunicorn-uvicorn", tmp_path, drain_seconds=1000) as server:
        wait_until_passing(agent, tmp_path)
        # A terminal signals all processes at once. Here, the worker is certain to get SIGINT before the master's SIGQUIT.
        psutil.Process(server.read_process_id()).send_signal(signal.SIGINT)
        wait_for(lambda: not list_instances(agent, tmp_path), "the deregistration")
        server.process.send_signal(signal.SIGINT)
        assert server.process.wait(WAIT_SECONDS) == 0


def test_instance_outlives_the_restart_of_its_only_worker(agent: Agent, tmp_path: Path) -> None:
    with serve(agent, "gunicorn-restarts", tmp_path) as server:
        created = wait_until_passing(agent, tmp_path)["CreateIndex"]
        first = server.read_process_id()
        wait_for(lambda: server.read_process_id() != first, "a new worker")
        assert [instance["CreateIndex"] for instance in list_instances(agent, tmp_path)] == [created]


def test_check_fails_while_the_process_hangs_and_after_it_is_killed(agent: Agent, tmp_path: Path) -> None:
    with serve(agent, "aiohttp", tmp_path) as server:
        for number in (signal.SIGSTOP, signal.SIGKILL):
            server.process.send_signal(signal.SIGCONT)
            wait_until_passing(agent, tmp_path)
            server.process.send_signal(number)
            wait_for(lambda: not list_instances(agent, tmp_path, "passing"), "the check to fail")


def test_server_starts_without_agent_and_registers_with_each_new_one(tmp_path: Path) -> None:
    port = free_port()
    environment = {"CONSUL_HTTP_ADDR": f"127.0.0.1:{port}", "NAME": tmp_path.name, "DRAIN": "0"}
    with run_server(SERVERS["aiohttp"], tmp_path, environment) as server:
        wait_for(server.read_process_id, "the server")
        for _ in range(2):
            with run_agent({"ports": {"http": port}}) as agent:
                wait_until_passing(agent, tmp_path)
        server.stop()


@pytest.mark.parametrize("fields", [{"name": ""}, {"port": "80"}, {"port": 0}, {"address": "0.0.0.0"}, {"tags": "v1"}])
def test_invalid_service_is_refused(fields: dict[str, Any]) -> None:
    with pytest.raises(ValueError):
        Service(**{"name": "web", "port": 80, **fields})
