"""Registration of the running process as an instance of a service."""

import hashlib
import ipaddress
import json
import logging
import os
import re
import signal
import socket
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, field
from functools import cached_property, partial
from queue import Empty, SimpleQueue
from typing import Any, Final
from urllib.parse import urlsplit

from .clients import Client, require_synchronous
from .connection import log, read_flag
from .errors import AgentError, ApiError, PermissionDenied
from .exits import call_at_exit, cancel_at_exit
from .services import Address
from .signals import QUIT_SIGNAL, SignalDelay
from .workers import WorkerGroup

_CHECK: Final = {"Name": "HTTP", "Interval": "5s", "Timeout": "5s", "DeregisterCriticalServiceAfter": "1m"}
_POLL_SECONDS: Final = 2.0
_REQUEST_SECONDS: Final = 5.0
_HANDOVER_SECONDS: Final = 20.0
"""Longest wait for a starting worker. Gunicorn kills its workers 30 seconds after the signal."""
_HANDOVER_POLL_SECONDS: Final = 0.1
_EXIT: Final = 0
"""Stop request of a server that has ended. The other requests are signal numbers."""

# A process that is forked during a request would inherit locks of the resolver or of imports.
_no_fork: Final = threading.Lock()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_no_fork.acquire, after_in_parent=_no_fork.release, after_in_child=_no_fork.release)


@dataclass(frozen=True)
class Service:
    """Definition of an instance. Raises `ValueError` for an invalid one."""

    name: str
    port: int
    """Port that callers connect to."""
    _: KW_ONLY
    address: str = ""
    """Address that callers connect to. Default: the node's address, or the process's own if the agent is remote."""
    id: str = ""
    """Instance ID. Default: `NAME-HOST-PORT`."""
    tags: Sequence[str] = ()
    meta: Mapping[str, str] = field(default_factory=dict)
    weight: int = 1
    https: bool = False
    """Whether the health check uses TLS."""
    health_path: str = ""
    """Path of the application's own health endpoint. By default, the library answers the check."""
    check: Mapping[str, Any] = field(default_factory=dict)
    """Overrides for the check definition, such as `{"Interval": "1s"}`."""
    drain_seconds: float = 3.0
    """Time between deregistration and the server's shutdown."""
    handle_signals: bool = True
    """Whether to intercept SIGTERM and SIGINT. If false, the instance is deregistered after shutdown, without a drain."""
    enabled: bool = True
    """Whether to register the instance."""
    client: Client = field(default_factory=Client)

    def __post_init__(self) -> None:
        require_synchronous(self.client)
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

    def is_enabled(self) -> bool:
        """Return whether an application that starts now is registered. Tests set `DISCOVERY_REGISTER=false`."""
        if self.enabled and read_flag("DISCOVERY_REGISTER", default=True):
            return True
        log.debug("%s is not registered, because `enabled` or DISCOVERY_REGISTER is false", self.instance_id)
        return False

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
        self._request = partial(service.client.request, timeout=min(_REQUEST_SECONDS, service.client._connection.timeout))
        self._group = WorkerGroup(_digest(f"{service.client.address} {service.instance_id}"))
        self._process_id = os.getpid()
        self._is_registered = False
        self._token: str | None = None
        """Token of the last registration. The agent keeps using it to report the instance to the servers."""
        self._state = ""
        """Subject of the last log line."""
        self._has_warned = False
        self._stop_requests: SimpleQueue[int] = SimpleQueue()
        self._signals = SignalDelay(self._stop_requests.put) if service.handle_signals else None
        self._thread = threading.Thread(target=self._run, name="discovery-registration", daemon=True)
        self._thread.start()
        call_at_exit(self.close)

    def close(self) -> None:
        """End the registration without draining, because the server has stopped. Block until that is done."""
        if os.getpid() == self._process_id:
            cancel_at_exit(self.close)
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
            if self._signals:
                self._signals.release(numbers)

    def _keep_registered(self) -> int:
        """Return the first stop request."""
        while True:
            try:
                with _no_fork:
                    # The first registration is unconditional, because it may replace the definition of an older version.
                    token = self._service.client._connection.read_token()
                    if not (self._is_registered and token == self._token and self._report_health()):
                        self._register()
                        self._token = token
            # No failure may end this thread: the instance would never be registered again.
            except Exception as error:
                advice = (
                    f"; the token needs service:write for {self._service.name}" if isinstance(error, PermissionDenied) else ""
                )
                self._report(
                    repr(error), f"cannot be registered, will retry every {_POLL_SECONDS:g} s: {error}{advice}", is_bad=True
                )
            if (request := self._wait(_POLL_SECONDS)) is not None:
                return request
            self._group.refresh()

    def _report(self, state: str, text: str, *, is_bad: bool = False) -> None:
        """Log a change of state. The end of a problem is a warning too, because Python hides lower levels by default."""
        if state != self._state:
            log.log(logging.WARNING if is_bad or self._has_warned else logging.INFO, "%s %s", self._service.instance_id, text)
            self._state = state
            self._has_warned = is_bad or (self._has_warned and state != "passing")

    def _report_health(self) -> bool:
        """Log the result of the checks. Return whether the agent has the instance."""
        try:
            response = self._request("GET", f"/v1/agent/health/service/id/{self._service.instance_id}")
            if response.status == 404:
                return False
            health = response.body
        except ApiError as error:
            # This endpoint reports the states warning and critical as error statuses.
            if error.status not in (429, 503) or not error.text.startswith("{"):
                raise
            health = json.loads(error.text)
        failing = [check for check in health["Checks"] or () if check["Status"] == "critical"]
        if not failing:
            self._report("passing", "is registered and passes its check")
        elif any("_maintenance" in check["CheckID"] for check in failing):
            self._report("maintenance", "is in maintenance, and gets no requests", is_bad=True)
        # A new check is critical and has no output until it has run.
        elif output := failing[0]["Output"].strip():
            advice = f"Check that the server listens on port {self._service.port}, at the address that callers get"
            self._report("critical", f"fails its check, and gets no requests: {output}. {advice}", is_bad=True)
        return True

    def _wait(self, seconds: float) -> int | None:
        try:
            return self._stop_requests.get(timeout=seconds)
        except Empty:
            return None

    def _drain(self, first: int) -> list[int]:
        """Let the server work while callers learn of the deregistration. Return the signals that the server gets afterwards."""
        urgent = first if first == QUIT_SIGNAL else None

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
        if urgent == QUIT_SIGNAL != first:
            return [first, QUIT_SIGNAL]
        return [first if urgent is None else urgent]

    def _register(self) -> None:
        service = self._service
        address = service.address or _find_own_address(service.client)
        target = Address(address or _read_node_address(service.client), service.port)
        path = (service.health_path or service.builtin_health_path).removeprefix("/")
        definition = {
            "ID": service.instance_id,
            "Name": service.name,
            "Address": address,
            "Port": service.port,
            "Tags": list(service.tags),
            "Meta": dict(service.meta),
            "Weights": {"Passing": service.weight, "Warning": 1},
            "Check": {**_CHECK, "HTTP": f"{'https' if service.https else 'http'}://{target}/{path}", **service.check},
        }
        self._request("PUT", "/v1/agent/service/register", json=definition)
        self._is_registered = True
        self._report("registered", f"is registered at {service.client.address}, and waits for its first check of {target}")

    def _deregister_if_last(self) -> bool:
        """Return whether this process was the last member, and the agent no longer has the instance."""
        with self._group.lock_if_empty() as is_last:
            if is_last:
                try:
                    with _no_fork:
                        self._deregister()
                    return True
                except AgentError as error:
                    log.warning("cannot deregister %s, its failing check will remove it: %s", self._service.instance_id, error)
        return False

    def _deregister(self) -> None:
        instance_id = self._service.instance_id
        try:
            self._request("PUT", f"/v1/agent/service/deregister/{instance_id}")
        except ApiError:
            # The status for an unknown ID differs between the versions of Consul.
            if self._request("GET", f"/v1/agent/service/{instance_id}").status != 404:
                raise
        else:
            log.info("%s is deregistered", instance_id)


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _find_own_address(client: Client) -> str:
    """Return the address from which this process reaches the agent, as in a container. Return "" if that is loopback."""
    if client.address.startswith("unix://"):
        return ""
    url = urlsplit(client.address)
    # IPv4 comes first, because agents and servers listen on it by default.
    family, kind, _, _, target = min(
        socket.getaddrinfo(url.hostname, url.port or 80, type=socket.SOCK_DGRAM), key=lambda info: info[0]
    )
    with socket.socket(family, kind) as probe:
        probe.connect(target)
        address: str = probe.getsockname()[0]
    return "" if ipaddress.ip_address(address).is_loopback else address


def _read_node_address(client: Client) -> str:
    """Return the address that callers get for an instance without one. Return loopback if the token may not read it."""
    with suppress(PermissionDenied):
        return str(
            client.request("GET", "/v1/agent/self", timeout=min(_REQUEST_SECONDS, client._connection.timeout)).body["Member"][
                "Addr"
            ]
        )
    return "127.0.0.1"
