"""Background check that a range process's server still knows the current tokens and sessions (`logic/freshness.py`)."""

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import Address
from discovery.client.token_cache import ClientIdentityResolver
from discovery.features.ranges.logic.freshness import CHECK_SECONDS, Freshness
from discovery.features.ranges.schema.leader import CONFIRMATION_AGE, FIND_SESSIONS, SessionsRequest
from discovery.model.rpc.requests import Empty
from discovery.tasks import BackgroundTasks, keep_running, runtime

from .group_client import GroupClient
from .server_link import ServerLink

_log = logging.getLogger(__name__)

_READ_SECONDS: Final = 2.0
"""Timeout after which a read is retried, because it may be stuck waiting for a former main leader."""


class ServerCheck:
    """Tasks that keep `freshness` up to date. `list_peers` returns the processes with other voters of this process's ranges.

    `has_heard_from` returns whether a peer has sent a Raft message within the given number of seconds.
    """

    def __init__(
        self,
        link: ServerLink,
        groups: GroupClient,
        identities: ClientIdentityResolver,
        list_peers: Callable[[], Iterable[Address]],
        has_heard_from: Callable[[Address, float], bool],
    ) -> None:
        self._link = link
        self._groups = groups
        self._identities = identities
        self._list_peers = list_peers
        self._has_heard_from = has_heard_from
        self._asked: set[Address] = set()
        self.freshness = Freshness()
        self.is_outdated = asyncio.Event()
        """Set while any other process has a fresher server."""

    def start(self, tasks: BackgroundTasks) -> None:
        tasks.spawn(keep_running(self._confirm_repeatedly))
        tasks.spawn(keep_running(self._compare_repeatedly, tasks))

    def get_age(self, _request: Empty) -> float:
        """Reply to `CONFIRMATION_AGE`."""
        return runtime.monotonic() - self.freshness.confirmed_at

    async def _confirm_repeatedly(self) -> None:
        while True:
            started = runtime.monotonic()
            # Errors need no logging here. `_update` logs a problem with this server, and the servers log a main group outage.
            with suppress(DiscoveryError, TimeoutError):
                async with asyncio.timeout(_READ_SECONDS):
                    await self._link.call(FIND_SESSIONS, SessionsRequest(require_consistent=True))
                self.freshness.confirm(started)
                self._update()
            await asyncio.sleep(started + CHECK_SECONDS - runtime.monotonic())

    async def _compare_repeatedly(self, tasks: BackgroundTasks) -> None:
        while True:
            await asyncio.sleep(CHECK_SECONDS / 2)
            self._update()
            if self.freshness.is_behind(runtime.monotonic()):
                for peer in sorted(set(self._list_peers()) - self._asked):
                    self._asked.add(peer)
                    tasks.spawn(self._ask(peer))

    async def _ask(self, peer: Address) -> None:
        started = runtime.monotonic()
        age: float | None = None
        with suppress(DiscoveryError):
            age = await self._groups.call_process(peer, CONFIRMATION_AGE, Empty())
            self.freshness.record(peer, started - age, runtime.monotonic())
            self._update()
        await asyncio.sleep(CHECK_SECONDS)
        if age is None and self._has_heard_from(peer, CHECK_SECONDS):
            # The peer is alive, so this machine must be unable to open connections. It could never learn of a fresher server that
            # way, so assume that the peer is fresher.
            self.freshness.record(peer, started, runtime.monotonic())
        self._asked.remove(peer)

    def _update(self) -> None:
        is_outdated = bool(self.freshness.list_fresher(runtime.monotonic()))
        if is_outdated and not self.is_outdated.is_set():
            self.is_outdated.set()
            _log.warning(
                "server does not confirm tokens and sessions, replicas on other servers serve its ranges until it does;"
                " check its load and its connection to the leader"
            )
        elif self.is_outdated.is_set() and not is_outdated:
            self.is_outdated.clear()
            # Clear the token cache, because the queries that watch for ACL changes may not have been retried yet.
            self._identities.forget_all()
            _log.info("server is no longer outdated, its range replicas serve requests again")
