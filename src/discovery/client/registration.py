"""Registration of the running process as an instance of a service."""

import asyncio
import atexit
import hashlib
import ipaddress
import logging
import os
import re
import signal
import socket
import threading
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, field
from functools import cached_property
from queue import Empty, SimpleQueue
from typing import Any, Final

from yarl import URL

from .agent import Agent, AgentError, ApiError, PermissionDenied
from .signals import SignalDelay
from .workers import WorkerGroup

log = logging.getLogger("discovery.client")

_CHECK: Final = {"Name": "HTTP", "Interval": "5s", "Timeout": "5s", "DeregisterCriticalServiceAfter": "1m"}
_POLL_SECONDS: Final = 2.0
_REQUEST_SECONDS: Final = 5.0
_HANDOVER_SECONDS: Final = 20.0
"""Longest wait for a starting worker. Gunicorn kills its workers 30 seconds after the signal."""
_HANDOVER_POLL_SECONDS: Final = 0.1
_EXIT: Final = 0
"""Stop request of a server that has ended. The other requests are signal numbers."""

# A process that is forked during a request would inherit its connection, and locks of the resolver or of imports.
_no_fork: Final = threading.Lock()
os.register_at_fork(before=_no_fork.acquire, after_in_parent=_no_fork.release, after_in_child=_no_fork.release)


@dataclass(frozen=True)
class Service:
    """Definition of an instance. docs/python-client.md describes the fields. Raises `ValueError` for an invalid one."""

    name: str
    port: int
    _: KW_ONLY
    address: str = ""
    id: str = ""
    tags: Sequence[str] = ()
    meta: Mapping[str, str] = field(default_factory=dict)
    weight: int = 1
    https: bool = False
    health_path: str = ""
    check: Mapping[str, Any] = field(default_factory=dict)
    drain_seconds: float = 3.0
    agent: Agent = field(default_factory=Agent)

    def __post_init__(self) -> None:
        if not self.name:
            raise ValueError("the service name is empty")
        if not isinstance(self.port, int) or not 0 < self.port < 65536:
            raise ValueError(f"invalid port {self.port!r}: expected the number, from 1 to 65535, to which callers connect")
        if self.address in ("0.0.0.0", "::"):
            raise ValueError(f"callers cannot connect to {self.address}: leave out `address`, or pass that of this machine")
        if isinstance(self.tags, str) or not all(isinstance(tag, str) for tag in self.tags):
            raise ValueError(f"invalid tags {self.tags!r}: expected a list of strings")
        if not all(isinstance(value, str) for value in self.meta.values()):
            raise ValueError(f"invalid meta {self.meta!r}: expected strings as values")
        if not isinstance(self.weight, int) or not 0 < self.weight < 65536:
            raise ValueError(f"invalid weight {self.weight!r}: expected a number from 1 to 65535")
        if not re.fullmatch(r"[\w-]+", self.name, re.ASCII):
            log.warning("callers may not reach %r by a host name: use only ASCII letters, digits, - and _", self.name)

    @cached_property
    def instance_id(self) -> str:
        """ID in the catalog. All workers compute the same one."""
        return self.id or f"{self.name}-{self.address or socket.gethostname()}-{self.port}"

    @cached_property
    def builtin_health_path(self) -> str:
        """Path that the library answers. It depends on the ID, so the check fails if a different service takes the port."""
        return f"/_discovery/health/{_digest(self.instance_id)}"


class Registration:
    """Thread that keeps `service` registered from now on, and drains it at a stop signal. Raises `OSError` as `WorkerGroup`.

    WSGI servers have no event loop, so all kinds of applications use this thread. The caller sets `has_served` at each request.
    """

    def __init__(self, service: Service) -> None:
        self.has_served = False
        self._service = service
        self._agent = service.agent.copy()
        self._group = WorkerGroup(_digest(f"{service.agent.address} {service.instance_id}"))
        self._process_id = os.getpid()
        self._is_registered = False
        self._stop_requests: SimpleQueue[int] = SimpleQueue()
        self._signals = SignalDelay(self._stop_requests.put)
        self._thread = threading.Thread(target=self._run, name="discovery-registration", daemon=True)
        self._thread.start()
        atexit.register(self.close)

    def close(self) -> None:
        """End the registration without draining, because the server has stopped. Block until that is done."""
        if os.getpid() == self._process_id:
            atexit.unregister(self.close)
            self._stop_requests.put(_EXIT)
            self._thread.join()

    def _run(self) -> None:
        numbers: Sequence[int] = ()
        try:
            self._group.join()
            request = self._keep_registered()
            numbers = [request]
            self._group.leave()
            if request != _EXIT:
                numbers = self._drain(request)
            # A worker that exits after some requests is replaced. One that exits earlier has failed to start, or the server
            # has received its stop signal before this object existed.
            elif not (self.has_served and self._group.has_supervisor()):
                self._deregister_if_last()
        finally:
            self._signals.release(numbers)

    def _keep_registered(self) -> int:
        """Return the first stop request."""
        last_failure = ""
        while True:
            try:
                self._call(self._register)
                last_failure = ""
            # No failure may end this thread: the instance would never be registered again.
            except Exception as error:
                if repr(error) != last_failure:
                    log.warning("cannot register %s, will retry every %g s: %s", self._service.instance_id, _POLL_SECONDS, error)
                last_failure = repr(error)
            if (request := self._wait(_POLL_SECONDS)) is not None:
                return request
            self._group.refresh()

    def _call(self, requests: Callable[[], Coroutine[None, None, None]]) -> None:
        with _no_fork:
            asyncio.run(requests())

    def _wait(self, seconds: float) -> int | None:
        try:
            return self._stop_requests.get(timeout=seconds)
        except Empty:
            return None

    def _drain(self, first: int) -> list[int]:
        """Let the server work while callers learn of the deregistration. Return the signals that the server gets afterwards."""
        urgent = first if first == signal.SIGQUIT else None

        def pause(seconds: float) -> None:
            nonlocal urgent
            deadline = time.monotonic() + seconds
            while urgent is None and (remaining := deadline - time.monotonic()) > 0:
                # Supervisors repeat SIGTERM, and send it after Ctrl-C. Only a second Ctrl-C or SIGQUIT ends the wait.
                if (request := self._wait(remaining)) != signal.SIGTERM:
                    urgent = request

        deadline = time.monotonic() + _HANDOVER_SECONDS
        while urgent is None and time.monotonic() < deadline and self._group.has_starting_worker():
            pause(_HANDOVER_POLL_SECONDS)
        is_done = self._deregister_if_last()
        # Every worker waits, so that the instance keeps its capacity and its open connections.
        pause(self._service.drain_seconds)
        if not is_done:
            # The remaining members may have exited without a signal, or been killed.
            self._deregister_if_last()
        # Uvicorn's worker for Gunicorn does not stop at SIGQUIT, so it needs the first signal too.
        if urgent == signal.SIGQUIT != first:
            return [first, signal.SIGQUIT]
        return [first if urgent is None else urgent]

    async def _register(self) -> None:
        service = self._service
        async with self._agent as agent:
            # The first registration is unconditional, because it may replace the definition of an older version.
            if self._is_registered:
                known = await agent.request("GET", f"/v1/agent/service/{service.instance_id}", timeout=_REQUEST_SECONDS)
                if known.status != 404:
                    return
            address = service.address or _find_own_address(agent)
            host = address or await _read_node_address(agent)
            origin = URL.build(scheme="https" if service.https else "http", host=host, port=service.port)
            url = f"{origin}/{(service.health_path or service.builtin_health_path).removeprefix('/')}"
            definition = {
                "ID": service.instance_id,
                "Name": service.name,
                "Address": address,
                "Port": service.port,
                "Tags": list(service.tags),
                "Meta": dict(service.meta),
                "Weights": {"Passing": service.weight, "Warning": 1},
                "Check": {**_CHECK, "HTTP": url, **service.check},
            }
            await agent.request("PUT", "/v1/agent/service/register", json=definition, timeout=_REQUEST_SECONDS)
        self._is_registered = True
        log.info("registered %s", service.instance_id)

    def _deregister_if_last(self) -> bool:
        """Return whether this process was the last member, and the agent no longer has the instance."""
        with self._group.lock_if_empty() as is_last:
            if is_last:
                try:
                    self._call(self._deregister)
                    return True
                # Host names cannot be resolved while the interpreter exits, which is a `RuntimeError`.
                except (AgentError, RuntimeError) as error:
                    log.warning("cannot deregister %s, its failing check will remove it: %s", self._service.instance_id, error)
        return False

    async def _deregister(self) -> None:
        instance_id = self._service.instance_id
        async with self._agent as agent:
            try:
                await agent.request("PUT", f"/v1/agent/service/deregister/{instance_id}", timeout=_REQUEST_SECONDS)
            except ApiError:
                # The status for an unknown ID differs between the versions of Consul.
                if (await agent.request("GET", f"/v1/agent/service/{instance_id}", timeout=_REQUEST_SECONDS)).status != 404:
                    raise
            else:
                log.info("deregistered %s", instance_id)


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _find_own_address(agent: Agent) -> str:
    """Return the address from which this process reaches the agent, as in a container. Return "" if that is loopback."""
    if agent.address.startswith("unix://"):
        return ""
    url = URL(agent.address)
    # IPv4 comes first, because agents and servers listen on it by default.
    family, kind, _, _, target = min(socket.getaddrinfo(url.host, url.port, type=socket.SOCK_DGRAM), key=lambda info: info[0])
    with socket.socket(family, kind) as probe:
        probe.connect(target)
        address: str = probe.getsockname()[0]
    return "" if ipaddress.ip_address(address).is_loopback else address


async def _read_node_address(agent: Agent) -> str:
    """Return the address that callers get for an instance without one. Return loopback if the token may not read it."""
    with suppress(PermissionDenied):
        return str((await agent.request("GET", "/v1/agent/self", timeout=_REQUEST_SECONDS)).body["Member"]["Addr"])
    return "127.0.0.1"
