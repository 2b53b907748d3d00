"""Applications that notice if a stalled dependency of their agent takes them down.

with run_applications(victim, witness) as applications:
    with stall_something(victim):
        applications.verify_stall()
    applications.verify_recovery()
"""

import base64
import itertools
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Final

import psutil
import pytest
from dnslib import RCODE

from tests.framework.agents import Agent
from tests.framework.waiting import until

DURATIONS: Final = [pytest.param(0, id="brief"), pytest.param(60, id="minute", marks=pytest.mark.long)]
"""Values for `verify_stall`. A minute is longer than failure detection and than the TTLs of the session and the check."""
_MAX_GROWTH_BYTES: Final = 48 << 20
_OBSERVATION_SECONDS: Final = 0.2
_numbers = itertools.count(1)


class _HealthEndpoint(ThreadingHTTPServer):
    failing_path = ""


class _HealthHandler(BaseHTTPRequestHandler):
    server: _HealthEndpoint

    def do_GET(self) -> None:
        self.send_response(503 if self.path == self.server.failing_path else 200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        """Keep the requests out of the test's output."""


class Applications:
    """Three services and a lock holder that use `agent`. Their health is observed there and at `witness`."""

    def __init__(self, agent: Agent, witness: Agent, endpoint: _HealthEndpoint) -> None:
        assert agent.process is not None
        self._agent = agent
        self._witness = witness
        self._endpoint = endpoint
        self._process = psutil.Process(agent.process.pid)
        number = next(_numbers)
        self._steady = f"steady-{number}"
        self._dying = f"dying-{number}"
        self._reporting = f"reporting-{number}"
        self._key = f"locks/{number}"
        self._observations = 0
        self._observer: Future[None] = Future()
        url = f"http://{agent.address}:{endpoint.server_port}"
        for name in (self._steady, self._dying):
            self._register(name, {"HTTP": f"{url}/{name}", "Interval": "1s", "Timeout": "20s"})
        self._register(self._reporting, {"TTL": "30s", "Status": "passing"})
        until(lambda: all(map(self._resolves, (self._steady, self._dying, self._reporting))), "the services to be in DNS")
        self._session = agent.http("PUT", "/v1/session/create", {"TTL": "20s"})["ID"]
        assert agent.http("PUT", f"/v1/kv/{self._key}?acquire={self._session}") is True
        self._initial_bytes = self._process.memory_info().rss

    def verify_stall(self, seconds: float = 0) -> None:
        """Let one service die, and assert that only this one leaves DNS. Keep observing for at least `seconds`."""
        end = time.monotonic() + seconds
        self._endpoint.failing_path = f"/{self._dying}"
        self._wait(lambda: self._is_absent(self._dying), "the dead service to leave DNS")
        wanted = self._observations + 3
        self._wait(lambda: self._observations >= wanted and time.monotonic() >= end, "further observations", seconds)
        assert self._process.memory_info().rss - self._initial_bytes < _MAX_GROWTH_BYTES

    def verify_recovery(self) -> None:
        """Assert that the dead service can return, and that the agent accepts registrations."""
        self._endpoint.failing_path = ""
        self._wait(lambda: self._resolves(self._dying), "the service to return to DNS")
        name = f"new-{next(_numbers)}"
        self._register(name, None)
        self._wait(lambda: self._resolves(name), "a new service to be in DNS")

    @contextmanager
    def observe(self) -> Iterator[None]:
        """Keep asserting in the background that the healthy services resolve and that the lock is held."""
        stopped = threading.Event()
        with ThreadPoolExecutor(1) as thread:
            self._observer = thread.submit(self._observe_until, stopped)
            try:
                yield
            finally:
                stopped.set()
            self._observer.result()

    def _observe_until(self, stopped: threading.Event) -> None:
        while not stopped.wait(_OBSERVATION_SECONDS):
            self._agent.http("PUT", f"/v1/agent/check/pass/service:{self._reporting}")
            self._agent.http("PUT", f"/v1/session/renew/{self._session}")
            assert self._agent.http("GET", f"/v1/kv/{self._key}")[0].get("Session") == self._session, "the lock was lost"
            for name in (self._steady, self._reporting):
                assert self._resolves(name), f"the healthy service {name} left DNS"
            self._observations += 1

    def _wait(self, probe: Callable[[], bool], what: str, extra_seconds: float = 0) -> None:
        until(lambda: self._observer.done() or probe(), what, 60 + extra_seconds)
        if self._observer.done():
            self._observer.result()

    def _register(self, name: str, check: dict[str, str] | None) -> None:
        self._agent.http("PUT", "/v1/agent/service/register", {"Name": name, "Check": check})

    def _resolves(self, name: str) -> bool:
        return all(agent.dns(f"{name}.service.consul").rr for agent in (self._agent, self._witness))

    def _is_absent(self, name: str) -> bool:
        return all(agent.dns(f"{name}.service.consul").header.rcode == RCODE.NXDOMAIN for agent in (self._agent, self._witness))


@contextmanager
def run_applications(agent: Agent, witness: Agent) -> Iterator[Applications]:
    """Register applications with the real process `agent`, and observe them within the context. Each use has new names."""
    with _HealthEndpoint((agent.address, 0), _HealthHandler) as endpoint:
        threading.Thread(target=endpoint.serve_forever, args=(0.05,), daemon=True).start()
        try:
            applications = Applications(agent, witness, endpoint)
            with applications.observe():
                yield applications
        finally:
            endpoint.shutdown()


def create_gossip_key() -> str:
    return base64.b64encode(os.urandom(32)).decode()
