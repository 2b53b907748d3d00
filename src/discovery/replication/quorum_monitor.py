"""Reason why an existing cluster has no leader."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from discovery.base.error_texts import NO_INCOMING_CONNECTIONS
from discovery.base.identifiers import Address, ServerId
from discovery.model.server_members import is_placeholder
from discovery.telemetry import fields
from discovery.transport.rpc.client import NoReply, RpcError

from .replica import Replica

RECOVERY_ADVICE: Final = (
    'start all servers; if too few have an intact log, stop all and see "discovery operator recover -help", which may lose writes'
)
_INTERVAL_SECONDS: Final = 1.0
_CHECKS_WITHOUT_CLIENTS: Final = 5
"""Number of checks after which it is suspicious that no other voter has connected to this server.

A running voter would cause a connection by then: it either pings this server too, or has a leader that sends heartbeats here.
"""


class QuorumMonitor:
    """Pings the voters while there is no leader, to find out why. Gossip would be slower, and does not test the server port."""

    def __init__(
        self,
        replica: Replica,
        *,
        ping: Callable[[Address], Awaitable[None]],
        address_of: Callable[[ServerId], Address],
        name_of: Callable[[ServerId], str],
        is_replaced: Callable[[ServerId], bool],
        has_clients: Callable[[], bool],
        log: logging.Logger,
    ) -> None:
        self._replica = replica
        self._ping = ping
        self._address_of = address_of
        self._name_of = name_of
        self._is_replaced = is_replaced
        self._has_clients = has_clients
        self._checks_without_clients = 0
        self._log = log
        self.reason = ""
        """Result of the last check, for error messages. Empty while there is a leader."""

    async def run(self) -> None:
        """Update `reason` until cancelled."""
        replica = self._replica
        while True:
            await asyncio.sleep(_INTERVAL_SECONDS)
            # A follower knows a failed leader until its election timeout, which may be longer than requests wait.
            has_leader = replica.known_leader and replica.freshness.measure_silence() < 2 * _INTERVAL_SECONDS
            if has_leader or not replica.configuration.voters():
                self.reason = ""
                self._checks_without_clients = 0
            else:
                await self._check_voters()

    async def _check_voters(self) -> None:
        voters = list(self._replica.configuration.voters())
        replies = await asyncio.gather(*map(self._is_reachable, voters))
        reachable = {voter for voter, replied in zip(voters, replies, strict=True) if replied}
        # The member that replies at the address of a placeholder has another id, and only a leader can add it.
        placeholders = set(filter(is_placeholder, voters))
        # Before the first election there is nothing to lose, and `bootstrap` gives the other founders their vote.
        rebuilding = {} if self._replica.awaits_first_election else self._replica.followers.find_rebuilding_servers()
        empty = {each for each in reachable - placeholders if each in rebuilding or self._is_replaced(each)}
        reason = f"{len(reachable)} of {len(voters)} voters reachable"
        for text, servers in (
            ("missing", set(voters) - reachable),
            ("no vote because the log was lost", empty),
            ("no vote before a leader has sent the log", reachable & placeholders),
        ):
            if servers:
                reason += f"; {text}: {', '.join(sorted(map(self._name_of, servers)))}"
        has_majority = 2 * len(reachable - empty - placeholders) > len(voters)
        expects_clients = has_majority and len(voters) > 1 and not self._has_clients()
        self._checks_without_clients = self._checks_without_clients + 1 if expects_clients else 0
        if self._checks_without_clients >= _CHECKS_WITHOUT_CLIENTS:
            reason += f"; {NO_INCOMING_CONNECTIONS} at {self._address_of(self._replica.server_id)}"
            if reason != self.reason:
                self._log.warning("no incoming connections, open the server port in the firewall", extra=fields(reason=reason))
        elif has_majority:
            reason += "; waiting for an election"
        elif 2 * len(set(voters) - empty - placeholders) <= len(voters):
            if reason != self.reason:
                self._log.error(
                    'too few servers have their log, stop all and run "discovery operator recover"; it may lose writes',
                    extra=fields(reason=reason),
                )
        elif reason != self.reason:
            self._log.warning("no quorum, start the missing servers or repair the network", extra=fields(reason=reason))
        self.reason = reason

    async def _is_reachable(self, voter: ServerId) -> bool:
        if voter != self._replica.server_id:
            try:
                await self._ping(self._address_of(voter))
            except NoReply, RpcError:
                return False
        return True
