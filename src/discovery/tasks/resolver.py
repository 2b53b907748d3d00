"""Hostname lookups for the whole agent, with the system resolver.

A lookup occupies a thread until the resolver answers or gives up, and cannot be interrupted. The rule is that a slow name delays
only the callers that need it. An IP address needs no thread, concurrent lookups of a name share one, and a lookup leaves the
queue with its last caller.

A single pool is not enough, because there can always be more slow names than threads. So names that are likely to be fast do not
share a pool with names that are likely to be slow. Example: the name server for 500 names in `example.com` stops responding.

1. These names were fast so far, so they fill `_FAST_NAMES`.
2. `localhost` is in the hosts file, and uses `_LOCAL_NAMES`.
3. `web.service.consul` is the only lookup in its domain, and uses `_QUIET_DOMAINS`, where each domain has at most one thread.
4. After one slow lookup, each of the 500 names moves to `_SLOW_NAMES`, and `_FAST_NAMES` is free again.

Until step 4, a healthy name in `example.com` cannot be told from the others, and may get no thread in time. Its caller then gets
`EAGAIN` instead of a timeout, so that a health check does not blame its target. Addresses are never cached.
"""

import asyncio
import codecs
import errno
import math
import os
import socket
from collections import OrderedDict
from contextlib import suppress
from copy import copy
from pathlib import Path
from typing import Final
from weakref import WeakKeyDictionary

from . import runtime
from .supervision import cancel_task, start_task
from .threads import ThreadPool

_FEW_LOOKUPS: Final = 16
"""Number of concurrent lookups that cannot fill any of the pools for names."""
_LOCAL_NAMES: Final = ThreadPool("resolve-local", _FEW_LOOKUPS)
_QUIET_DOMAINS: Final = ThreadPool("resolve-domain", _FEW_LOOKUPS)
_FAST_NAMES: Final = ThreadPool("resolve-fast", 128)
_NEW_NAMES: Final = ThreadPool("resolve-new", 64)
_SLOW_NAMES: Final = ThreadPool("resolve-slow", 128)
_HOSTS_READER: Final = ThreadPool("hosts-file", 1)
_HOSTS_FILE: Final = Path("/etc/hosts")
_SLOW_SECONDS: Final = 0.9
"""Duration of a slow lookup. The shortest timeout that `resolv.conf` can set is one second."""
_MAX_REMEMBERED_NAMES: Final = 16_384

# Python would otherwise import the codec for the first hostname, on the event loop and possibly without a free file descriptor.
codecs.lookup("idna")


async def resolve_host(host: str, timeout_seconds: float | None = None) -> list[str]:
    """Return the IP addresses of `host` in the system's order of preference. A link-local IPv6 address includes its zone.

    Raises `socket.gaierror` if the name does not resolve, `UnicodeError` if it is malformed, `TimeoutError` if the resolver is
    too slow, and another `OSError` if the agent is out of threads, memory or file descriptors.
    """
    family = get_family(host)
    address, separator, zone = host.partition("%") if family == socket.AF_INET6 else (host, "", "")
    with suppress(OSError, ValueError):
        return [socket.inet_ntop(family, socket.inet_pton(family, address)) + separator + zone]
    loop = asyncio.get_running_loop()
    if loop not in _resolvers:
        _resolvers[loop] = _Resolver()
    return await _resolvers[loop].resolve(host.lower(), timeout_seconds)


def get_family(ip: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in ip else socket.AF_INET


def require_free_descriptor() -> None:
    """Raise `OSError` if the process cannot open a file. C libraries often report that as a missing name or file."""
    socket.socket(socket.AF_UNIX).close()


class _Lookup:
    """One call of the system resolver. `task` returns its error, so that each caller can raise a separate copy."""

    task: asyncio.Task[list[str] | Exception]

    def __init__(self, name: str) -> None:
        self.name = name
        self.callers = 0
        self._clock = runtime.current().clock
        self._started_at = math.inf

    @property
    def running_seconds(self) -> float:
        """Time since the lookup got a thread. Negative while it is queued."""
        return self._clock.monotonic() - self._started_at

    def run(self) -> list[str]:
        self._started_at = self._clock.monotonic()
        require_free_descriptor()
        try:
            found = socket.getaddrinfo(self.name, None, type=socket.SOCK_STREAM)
        except socket.gaierror as error:
            if error.errno == socket.EAI_MEMORY:
                raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM)) from None
            require_free_descriptor()
            raise
        return [f"{ip}%{rest[-1]}" if rest and rest[-1] else str(ip) for *_, (ip, _, *rest) in found]


class _Resolver:
    """Lookups of one event loop."""

    def __init__(self) -> None:
        self._lookups: dict[str, _Lookup] = {}
        self._busy_domains: set[str] = set()
        """Domains that occupy a thread of `_QUIET_DOMAINS`."""
        self._pools: OrderedDict[str, ThreadPool] = OrderedDict()
        """Pool for each recent name, according to the duration of its last lookup."""

    async def resolve(self, name: str, timeout_seconds: float | None) -> list[str]:
        lookup = self._lookups.get(name)
        if lookup is None:
            lookup = self._lookups[name] = _Lookup(name)
            lookup.task = start_task(self._run(lookup))
        lookup.callers += 1
        try:
            await asyncio.wait([lookup.task], timeout=timeout_seconds)
        finally:
            lookup.callers -= 1
            if not lookup.callers and lookup.running_seconds < 0:
                self._forget(lookup)
                cancel_task(lookup.task)
        if timeout_seconds is not None and not lookup.task.done():
            if len(self._lookups) >= _FEW_LOOKUPS and lookup.running_seconds < min(_SLOW_SECONDS, timeout_seconds / 2):
                raise OSError(errno.EAGAIN, "all lookup threads are waiting for slow name servers")
            raise TimeoutError
        outcome = lookup.task.result()
        if isinstance(outcome, Exception):
            raise copy(outcome)
        return list(outcome)

    async def _run(self, lookup: _Lookup) -> list[str] | Exception:
        try:
            return await self._run_in_pool(lookup)
        except (OSError, ValueError) as error:
            # The original's traceback would form a reference cycle with the task.
            return copy(error)
        except RuntimeError as error:
            return OSError(errno.EAGAIN, str(error))
        finally:
            self._forget(lookup)
            if lookup.running_seconds >= 0:
                self._pools[lookup.name] = _FAST_NAMES if lookup.running_seconds < _SLOW_SECONDS else _SLOW_NAMES
                self._pools.move_to_end(lookup.name)
                if len(self._pools) > _MAX_REMEMBERED_NAMES:
                    self._pools.popitem(last=False)

    async def _run_in_pool(self, lookup: _Lookup) -> list[str]:
        pool = self._pools.get(lookup.name, _NEW_NAMES)
        if len(self._lookups) <= _FEW_LOOKUPS:
            return await pool.run(lookup.run)
        name = lookup.name.removesuffix(".")
        if name == "localhost" or await _HOSTS_READER.run(_is_in_hosts_file, name):
            return await _LOCAL_NAMES.run(lookup.run)
        domain = name.partition(".")[2]
        if domain in self._busy_domains or len(self._busy_domains) == _FEW_LOOKUPS:
            return await pool.run(lookup.run)
        self._busy_domains.add(domain)
        try:
            return await _QUIET_DOMAINS.run(lookup.run)
        finally:
            self._busy_domains.remove(domain)

    def _forget(self, lookup: _Lookup) -> None:
        if self._lookups.get(lookup.name) is lookup:
            del self._lookups[lookup.name]


_resolvers: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, _Resolver]] = WeakKeyDictionary()


def _is_in_hosts_file(name: str) -> bool:
    try:
        text = _HOSTS_FILE.read_bytes().lower().decode(errors="replace")
    except OSError:
        # The system resolver cannot use the file either.
        return False
    return name in text and any(name in line.partition("#")[0].split() for line in text.splitlines())
