"""Choice of an instance for each request to a name such as `web.service.consul`."""

import asyncio
import os
import random
import re
import threading
import time
from bisect import bisect
from collections import Counter
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from functools import cache
from itertools import accumulate
from typing import Final

from .clients import Client, require_synchronous
from .connection import log
from .errors import AgentError
from .runtime import ThreadJob
from .services import Instance, NoInstance, describe_missing

_Target = tuple[str, int]
"""Host and port to which a request is sent. The port is 0 if neither the URL nor the catalog has one."""

_IDEMPOTENT_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE"})
"""RFC 9110, section 9.2.2."""
_MAX_REPEATS: Final = 2
"""Limit for a request that an instance may have received. The request itself may be what ends the instances."""
_AVOID_SECONDS: Final = 5.0
_RESTART_SECONDS: Final = 1.0
_IDLE_CHECK_SECONDS: Final = 1.0
_GOLDEN_RATIO: Final = (5**0.5 - 1) / 2
"""Step that spreads any number of successive points evenly between 0 and 1."""


class Resolver:
    """Healthy instances of the services that a process calls. Threads, event loops and forked processes can share it.

    A name is watched from its first request until it was unused for `idle_seconds`. The first request waits up to `timeout`
    seconds for the agent. `domain` is the DNS domain in the names.
    """

    def __init__(
        self, client: Client | None = None, *, domain: str = "consul", timeout: float = 15.0, idle_seconds: float = 300.0
    ) -> None:
        self._client = client or Client()
        require_synchronous(self._client)
        self._timeout = timeout
        self._idle_seconds = idle_seconds
        self._pattern = re.compile(
            rf"(?:(?P<tag>.+)\.)?(?P<name>[^.]+)\.service(?:\.(?P<datacenter>[^.]+)(?:\.dc)?)?\.{re.escape(domain.strip('.'))}\.?",
            re.IGNORECASE,
        )
        self._services: dict[str, _Service] = {}
        self._mutexes: dict[int, threading.Lock] = {}
        """Mutex by process, because a fork may copy a locked one."""

    def begin(self, method: str, host: str, port: int | None = None) -> "Attempts | None":
        """Begin a request, or return None if `host` is not a service name. `port` replaces the ports in the catalog."""
        match = self._pattern.fullmatch(host)
        if match is None:
            return None
        host = host.lower().rstrip(".")
        with self._get_mutex():
            service = self._services.get(host)
            if service is None or service.process_id != os.getpid():
                service = _Service(service.instances if service else None)
                threading.Thread(target=self._run, args=(host, service, match), name=f"watch {host}", daemon=True).start()
                self._services[host] = service
            service.used_at = time.monotonic()
        return Attempts(service, method, host, port)

    def close(self) -> None:
        """End all watches. A later request starts one again. A process can exit without this call."""
        with self._get_mutex():
            for service in self._services.values():
                service.process_id = None

    def _get_mutex(self) -> threading.Lock:
        return self._mutexes.setdefault(os.getpid(), threading.Lock())

    def _run(self, host: str, service: "_Service", match: re.Match[str]) -> None:
        timeout_at = time.monotonic() + self._timeout
        try:
            # The watch has a thread of its own, so that this one can keep the time limits.
            watching = ThreadJob(service.watch(self._client, **match.groupdict("")))
            while service.process_id and watching.thread.is_alive():
                time.sleep(min(_IDLE_CHECK_SECONDS, self._idle_seconds, self._timeout or _IDLE_CHECK_SECONDS))
                if time.monotonic() >= timeout_at:
                    service.set_ready()
                with self._get_mutex():
                    if service.ready.done() and time.monotonic() >= service.used_at + self._idle_seconds:
                        service.process_id = None
                        # A list is kept, because the agent may be away at the next request.
                        if not service.instances and self._services.get(host) is service:
                            del self._services[host]
            watching.cancel()
        finally:
            service.process_id = None
            service.set_ready()


def get_default_resolver() -> Resolver:
    """Return the resolver for the agent in the environment. With one for each session, watches would use up its connections."""
    return _create_resolver(frozenset(item for item in os.environ.items() if item[0].startswith("CONSUL_")))


@cache
def _create_resolver(_environment: frozenset[tuple[str, str]]) -> Resolver:
    return Resolver()


class _Service:
    """State of one name. The thread of its watch writes the instances, and the threads of the requests read them."""

    def __init__(self, instances: list[Instance] | None) -> None:
        self.instances = instances
        """Last known list. None: there was none yet."""
        self.problem = "the agent has not responded in time"
        self.process_id: int | None = os.getpid()
        """Process in which the watch runs. None: it has ended."""
        self.used_at = time.monotonic()
        self.failed_at: dict[_Target, float] = {}
        self.position = random.random()
        self.ready: Future[None] = Future()
        # A request that is cancelled must not cancel the future for the others.
        self.ready.set_running_or_notify_cancel()

    def set_ready(self) -> None:
        with suppress(InvalidStateError):
            self.ready.set_result(None)

    def _record_error(self, error: AgentError) -> None:
        self.problem = str(error)
        if self.instances:
            self.set_ready()

    async def watch(self, client: Client, name: str, tag: str, datacenter: str) -> None:
        while True:
            try:
                for instances in client.services.watch(name, tag=tag, datacenter=datacenter, on_error=self._record_error):
                    self.instances, self.problem = instances, ""
                    self.set_ready()
            except Exception as error:
                if str(error) != self.problem:
                    log.warning("watch of service %s failed, will retry: %s", name, error)
                self.problem = str(error)
                self.set_ready()
            await client._connection.runtime.sleep(_RESTART_SECONDS)


class Attempts:
    """Attempts of one request, for any HTTP client. Wait for `ready`, then call `choose` before each attempt."""

    def __init__(self, service: _Service, method: str, host: str, port: int | None) -> None:
        self.ready: Final = service.ready
        self.host: Final = host
        self._service = service
        self._port = port
        self._repeats_left = _MAX_REPEATS if method in _IDEMPOTENT_METHODS else 0
        self._unreachable: set[_Target] = set()
        self._chosen: _Target = ("", 0)

    async def wait(self) -> None:
        """Wait for `ready` without blocking the event loop."""
        if not self.ready.done():
            await asyncio.wrap_future(self.ready)

    def choose(self) -> _Target:
        """Return the host and the port for the next attempt. The port is 0 if the instance has none. Raises `NoInstance`."""
        service, weights = self._service, self._list_weights()
        if not weights:
            if service.instances is None:
                raise NoInstance(f"cannot look up {self.host}: {service.problem}")
            raise NoInstance(describe_missing(self.host))
        limit = time.monotonic() - _AVOID_SECONDS
        weights = {key: weight for key, weight in weights.items() if service.failed_at.get(key, limit) <= limit} or weights
        if not any(weights.values()):
            weights = dict.fromkeys(weights, 1)
        service.position = position = (service.position + _GOLDEN_RATIO) % 1
        point = int(position * sum(weights.values()))
        self._chosen = list(weights)[bisect(list(accumulate(weights.values())), point)]
        return self._chosen

    def record_failure(self, *, was_sent: bool) -> bool:
        """Avoid the chosen instance for some seconds. Return whether to try again.

        `was_sent`: the connection ended before the response, so the instance may have executed the request.
        """
        now = time.monotonic()
        # The dictionary is replaced, because other threads read it.
        recent = {key: at for key, at in self._service.failed_at.items() if at > now - _AVOID_SECONDS}
        self._service.failed_at = recent | {self._chosen: now}
        if was_sent:
            self._repeats_left -= 1
        else:
            self._unreachable.add(self._chosen)
        return (not was_sent or self._repeats_left >= 0) and bool(self._list_weights())

    def _list_weights(self) -> dict[_Target, int]:
        weights: Counter[_Target] = Counter()
        for instance in self._service.instances or ():
            if (address := (instance.address, self._port or instance.port)) not in self._unreachable:
                weights[address] += instance.weight
        return weights
