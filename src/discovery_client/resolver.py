"""Choice of an instance for each request to a name such as `web.service.consul` or `web.query.consul`."""

import asyncio
import os
import random
import re
import threading
import time
from bisect import bisect
from collections import Counter
from concurrent.futures import Future, InvalidStateError
from contextlib import aclosing, suppress
from functools import cache
from itertools import accumulate
from typing import Final, NamedTuple

from .clients import Client, require_synchronous
from .connection import log
from .errors import AgentError
from .queries import Selection, watch_query
from .runtime import ThreadJob
from .services import NoInstance, describe_missing

_Target = tuple[str, int]
"""Host and port to which a request is sent. The port is 0 if neither the URL nor the catalog has one."""

_IDEMPOTENT_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE"})
"""RFC 9110, section 9.2.2."""
_MAX_REPEATS: Final = 2
"""Limit for a request that an instance may have received. The request itself may be what ends the instances."""
_AVOID_SECONDS: Final = 5.0
_RESTART_SECONDS: Final = 1.0
_IDLE_CHECK_SECONDS: Final = 1.0
_QUERY_IDLE_SECONDS: Final = 10.0
"""Maximum of `idle_seconds` for a prepared query, because its watch causes work at the servers even if nothing changes."""
_LOCALITY: Final = (
    r"\.(?!_|(?:node|connect|ingress|virtual|addr)\.)(?P<datacenter>[^.]+)|(?:\.default\.(?:ns|ap)|\.(?P<labeled>[^.]+)\.dc)*"
)
"""Labels between the kind of a name and the domain. In DNS, the excluded labels make it a name of another kind."""
_GOLDEN_RATIO: Final = (5**0.5 - 1) / 2
"""Step that spreads any number of successive points evenly between 0 and 1."""


class _Name(NamedTuple):
    """Meaning of a host name. `name` is that of a service, or the name or ID of a prepared query."""

    name: str
    tag: str
    datacenter: str
    is_query: bool


class Resolver:
    """Healthy instances of the services that a process calls. Threads, event loops and forked processes can share it.

    A name is watched from its first request until it was unused for `idle_seconds`, or that of a prepared query for at most 10
    seconds. The first request waits up to `timeout` seconds for the agent. `domain` is the DNS domain in the names.
    """

    def __init__(
        self, client: Client | None = None, *, domain: str = "consul", timeout: float = 15.0, idle_seconds: float = 300.0
    ) -> None:
        self._client = client or Client()
        require_synchronous(self._client)
        self._timeout = timeout
        self._idle_seconds = idle_seconds
        self._pattern = re.compile(
            rf"(?P<subject>.*[^.])\.(?P<kind>service|query)(?:{_LOCALITY})\.{re.escape(domain.strip('.'))}\.?", re.IGNORECASE
        )
        self._services: dict[str, _Service] = {}
        self._mutexes: dict[int, threading.Lock] = {}
        """Mutex by process, because a fork may copy a locked one."""

    def begin(self, method: str, host: str, port: int | None = None) -> Attempts | None:
        """Begin a request, or return None if `host` names no service or query. `port` replaces the ports in the catalog."""
        name = self._parse(host)
        if name is None:
            return None
        host = host.lower().rstrip(".")
        with self._get_mutex():
            service = self._services.get(host)
            if service is None or service.process_id != os.getpid():
                service = _Service(name, service.selection if service else None)
                threading.Thread(target=self._run, args=(host, service), name=f"watch {host}", daemon=True).start()
                self._services[host] = service
            service.used_at = time.monotonic()
        return Attempts(service, method, host, port)

    def close(self) -> None:
        """End all watches. A later request starts one again. A process can exit without this call."""
        with self._get_mutex():
            for service in self._services.values():
                service.process_id = None

    def _parse(self, host: str) -> _Name | None:
        match = self._pattern.fullmatch(host)
        if match is None:
            return None
        subject = match["subject"]
        datacenter = match["datacenter"] or match["labeled"] or ""
        start, _, last = subject.rpartition(".")
        if match["kind"].lower() == "service":
            return _Name(last, start, datacenter, is_query=False)
        # RFC 2782: `_NAME._PROTOCOL`.
        return _Name(start[1:] if start.startswith("_") and last.startswith("_") else subject, "", datacenter, is_query=True)

    def _get_mutex(self) -> threading.Lock:
        return self._mutexes.setdefault(os.getpid(), threading.Lock())

    def _run(self, host: str, service: _Service) -> None:
        idle_seconds = min(self._idle_seconds, _QUERY_IDLE_SECONDS) if service.name.is_query else self._idle_seconds
        timeout_at = time.monotonic() + self._timeout
        try:
            # The watch has a thread of its own, so that this one can keep the time limits.
            watching = ThreadJob(service.watch(self._client))
            while service.process_id and watching.thread.is_alive():
                time.sleep(min(_IDLE_CHECK_SECONDS, idle_seconds, self._timeout or _IDLE_CHECK_SECONDS))
                if time.monotonic() >= timeout_at:
                    service.set_ready()
                with self._get_mutex():
                    if service.ready.done() and time.monotonic() >= service.used_at + idle_seconds:
                        service.process_id = None
                        # A list is kept, because the agent may be away at the next request.
                        if not service.has_instances and self._services.get(host) is service:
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

    def __init__(self, name: _Name, selection: Selection | None) -> None:
        self.name = name
        self.selection = selection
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

    @property
    def has_instances(self) -> bool:
        return bool(self.selection and self.selection.instances)

    def set_ready(self) -> None:
        with suppress(InvalidStateError):
            self.ready.set_result(None)

    def _record_error(self, error: AgentError) -> None:
        self.problem = str(error)
        if self.has_instances:
            self.set_ready()

    def _update(self, selection: Selection) -> None:
        self.selection = selection
        self.problem = ""
        self.set_ready()

    async def watch(self, client: Client) -> None:
        name, tag, datacenter, is_query = self.name
        while True:
            try:
                if is_query:
                    async with aclosing(watch_query(client._connection, name, datacenter, self._record_error)) as selections:
                        async for selection in selections:
                            self._update(selection)
                else:
                    watch = client.services.watch
                    for instances in watch(name, tag=tag, datacenter=datacenter, prefer_zone=True, on_error=self._record_error):
                        self._update(Selection(instances))
            except Exception as error:
                if str(error) != self.problem:
                    log.warning("watch of %s %s failed, will retry: %s", "query" if is_query else "service", name, error)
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
        service = self._service
        selection = self._service.selection
        if selection is None:
            raise NoInstance(f"cannot look up {self.host}: {service.problem}")
        weights = self._list_weights(selection)
        if not weights:
            raise NoInstance(describe_missing(self.host, is_query=service.name.is_query))
        limit = time.monotonic() - _AVOID_SECONDS
        weights = {key: weight for key, weight in weights.items() if service.failed_at.get(key, limit) <= limit} or weights
        if not any(weights.values()):
            weights = dict.fromkeys(weights, 1)
        if selection.is_nearest_first:
            nodes = {(each.address, self._port or each.port): each.node for each in selection.instances}
            nearest = next(nodes[key] for key, weight in weights.items() if weight)
            weights = {key: weight for key, weight in weights.items() if nodes[key] == nearest}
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
        return (not was_sent or self._repeats_left >= 0) and bool(self._list_weights(self._service.selection))

    def _list_weights(self, selection: Selection | None) -> dict[_Target, int]:
        weights: Counter[_Target] = Counter()
        for instance in selection.instances if selection else ():
            if (address := (instance.address, self._port or instance.port)) not in self._unreachable:
                weights[address] += instance.weight
        return weights
