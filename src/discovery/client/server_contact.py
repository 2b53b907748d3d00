"""A client agent's contact with the servers that gossip has lost.

Gossip can fail while RPC works, for example after a wrong firewall rule. A leader would then mark all clients as failed, and the
clients would stop using their servers. A server is *lost* while this agent's gossip lists it as suspect or failed.

The rule: a client pings each lost server once a second, with a *liveness report* that has its agent token. Only these servers can
have lost the client in turn, so a healthy cluster has no such traffic. If two lost servers answer, the fault probably affects all
servers, and the client reports to the others too: one of them could declare it failed before the client suspects that server.
In a small pool, one lost server that answers is enough, because the servers confirm each other's suspicions within seconds.
A client that hears from no member at all also reports to all servers, because it would take minutes to probe one in a large pool.

1. The leader's gossip port is blocked. Within seconds, the clients suspect the leader, and start to report to it.
2. The leader's gossip declares the clients failed. Their nodes stay healthy, because the leader has their reports.
3. A client's machine dies. Its last report expires, and the leader marks the node as failed.

Above 100 members, gossip needs longer to declare a failure. Clients use this extra time: they wait for a random part of it before
the first report and after a failed one, and the server tells them how long to pause after an accepted one. A server that is only
slow has often refuted the suspicion by then.

The leader cannot probe the clients instead, because they have no RPC port, and waiting for a probe would delay real failures.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import replace

from discovery.model.rpc.methods import STATUS_PEERS, STATUS_PING
from discovery.model.rpc.requests import DCSpecificRequest, LivenessReport, PingReply, PingRequest
from discovery.model.server_members import ALIVE, FAILED, ServerMember
from discovery.tasks import BackgroundTasks, runtime
from discovery.tasks.ticks import sleep_until_tick
from discovery.telemetry import fields
from discovery.transport.rpc.client import NoReply, RpcError, RpcPool

_log = logging.getLogger(__name__)

_INTERVAL_SECONDS: Final = 1.0
_TIMEOUT_SECONDS: Final = 2.0
_JOIN_SECONDS: Final = 3.0
"""Time after which a starting agent that knows no server assumes a cut."""
_PEERS_INTERVAL_SECONDS: Final = 10.0
_PEERS_DELAY_FACTOR: Final = 10
_LINGER_SECONDS: Final = 30.0
"""Time for which reports continue after they were last needed. A server that has lost gossip in only one direction flaps."""
_SMALL_POOL_MEMBERS: Final = 32
"""Largest pool that counts as small. In a large one, a fault of one server must not make all clients report to the others."""


class ContactHooks(NamedTuple):
    """Callbacks into the agent. `is_suspect`, `is_missing_udp` and `may_be_alive` take a member's name, and `create_report`
    a server's ID.
    """

    is_suspect: Callable[[str], bool] = lambda _: False
    is_missing_udp: Callable[[str], bool] = lambda _: False
    may_be_alive: Callable[[str], bool] = lambda _: False
    count_members: Callable[[], int] = lambda: 0
    extra_suspicion_seconds: Callable[[], float] = lambda: 0.0
    has_gossip: Callable[[], bool] = lambda: True
    create_report: Callable[[str], LivenessReport | None] = lambda _: None
    request_sync: Callable[[], None] = lambda: None
    has_loaded_answers: Callable[[], bool] = lambda: False


@dataclass
class _Contact:
    server: ServerMember
    is_accepted: bool = False
    """Whether the server has accepted the latest report. Consul never does."""
    report_until: float = -math.inf
    report_at: float | None = None
    """Earliest time of the next report, or None while the server needs none."""
    ping: asyncio.Task[None] | None = None


class ServerContact:
    """Sender of liveness reports.

    `on_changed` is called when a server starts or stops accepting them. `set_cut_off` is told regularly whether a majority of the
    servers is lost and accepts no reports.
    """

    def __init__(
        self, pool: RpcPool, hooks: ContactHooks, on_changed: Callable[[ServerMember], None], set_cut_off: Callable[[bool], None]
    ) -> None:
        self._pool = pool
        self._hooks = hooks
        self._on_changed = on_changed
        self._set_cut_off = set_cut_off
        self._contacts: dict[str, _Contact] = {}
        self._ask_peers_at: float | None = None
        self._expects_servers_at = math.inf
        self._is_restarting = False
        self.tasks = BackgroundTasks()

    def update(self, server: ServerMember) -> None:
        if server.status in (ALIVE, FAILED):
            self._contacts.setdefault(server.name, _Contact(server)).server = server
        else:
            self._contacts.pop(server.name, None)
        self._update_cut_off()

    def forget_unless_reachable(self, name: str) -> None:
        if name in self._contacts and not self._contacts[name].is_accepted:
            del self._contacts[name]

    def list_reachable(self) -> list[str]:
        """Return the addresses of the servers that accept reports."""
        return [each.server.rpc_address for each in self._contacts.values() if each.is_accepted]

    def is_trusted(self, address: str) -> bool:
        """Return whether gossip works, and has no doubt about the server at `ip:port`."""
        servers = (each.server for each in self._contacts.values() if each.server.rpc_address == address)
        return self._hooks.has_gossip() and not any(map(self._is_lost, servers))

    def announce_restart(self) -> None:
        """Tell the servers that rely on reports that these will stop for a restart."""
        self._is_restarting = True
        for contact in self._contacts.values():
            if contact.is_accepted:
                contact.ping = self.tasks.spawn(self._report(contact))

    async def run(self) -> None:
        self._expects_servers_at = runtime.monotonic() + _JOIN_SECONDS
        while True:
            await sleep_until_tick(_INTERVAL_SECONDS)
            self._send_reports()
            self._update_cut_off()
            # A single replaced server cannot turn a lost minority into a majority.
            if len(self._list_failed()) > 1 and not all(self._is_lost(each.server) for each in self._contacts.values()):
                self._ask_peers_if_due()
            else:
                self._ask_peers_at = None

    def _choose_delay(self) -> float:
        """Return a random part of the extra time that gossip needs in a large pool, in seconds."""
        seconds = self._hooks.extra_suspicion_seconds()
        return seconds and runtime.current().rng.uniform(seconds / 3, seconds)

    def _ask_peers_if_due(self) -> None:
        # After a restart of all servers, the others usually return within the delay.
        now = runtime.monotonic()
        if self._ask_peers_at is None:
            self._ask_peers_at = now + _PEERS_DELAY_FACTOR * self._choose_delay()
        if now >= self._ask_peers_at:
            self._ask_peers_at = now + _PEERS_INTERVAL_SECONDS + _PEERS_DELAY_FACTOR * self._choose_delay()
            self.tasks.spawn(self._forget_replaced())

    def _send_reports(self) -> None:
        answering = sum(each.is_accepted and self._is_doubted(each.server) for each in self._contacts.values())
        is_small = self._hooks.count_members() <= _SMALL_POOL_MEMBERS
        is_widespread = answering >= (1 if is_small else 2)
        reports_to_all = is_widespread or not self._hooks.has_gossip()
        now = runtime.monotonic()
        for contact in self._contacts.values():
            if not (reports_to_all or self._is_doubted(contact.server) or now < contact.report_until):
                contact.is_accepted = False
                contact.report_at = None
                continue
            if contact.report_at is None:
                # The reports that revealed a widespread fault have used up the extra time.
                contact.report_at = now if is_widespread else now + self._choose_delay()
            if now >= contact.report_at and (contact.ping is None or contact.ping.done()):
                contact.ping = self.tasks.spawn(self._report(contact))

    def _list_failed(self) -> list[ServerMember]:
        return [each.server for each in self._contacts.values() if each.server.status == FAILED and not each.is_accepted]

    async def _forget_replaced(self) -> None:
        """Forget the failed servers that are no longer Raft peers. After a disaster recovery, gossip lists them for days."""
        alive = [each.server for each in self._contacts.values() if not self._is_lost(each.server)]
        if not alive:
            return
        source = runtime.current().rng.choice(alive)
        request = DCSpecificRequest(datacenter=source.datacenter, allow_stale=True)
        timeout = _TIMEOUT_SECONDS + self._pool.connect_seconds
        try:
            peers = await self._pool.call(source.rpc_address, STATUS_PEERS, request, timeout)
        except (RpcError, NoReply) as error:
            _log.debug("failed to list the Raft peers, will retry", extra=fields(server=source.name, error=error))
            return
        if source.rpc_address not in peers:
            return
        lost_peers = set(peers).difference(each.rpc_address for each in alive)
        for server in self._list_failed():
            if server.rpc_address not in lost_peers:
                del self._contacts[server.name]

    def _update_cut_off(self) -> None:
        if not self._contacts:
            if runtime.monotonic() >= self._expects_servers_at:
                self._set_cut_off(self._hooks.has_loaded_answers())
            return
        voters = [each for each in self._contacts.values() if each.server.voter]
        self._set_cut_off(2 * sum(self._is_lost(each.server) and not each.is_accepted for each in voters) > len(voters))

    def _is_lost(self, server: ServerMember) -> bool:
        return server.status == FAILED or self._hooks.is_suspect(server.name)

    def _is_doubted(self, server: ServerMember) -> bool:
        # A server whose outgoing gossip is blocked still answers pings over TCP, but all its own probes fail.
        return self._is_lost(server) or self._hooks.is_missing_udp(server.name)

    async def _report(self, contact: _Contact) -> None:
        server = contact.server
        report = self._hooks.create_report(server.id)
        request = PingRequest(report=report and replace(report, is_restarting=self._is_restarting))
        sent_at = runtime.monotonic()
        try:
            reply = await self._pool.call(server.rpc_address, STATUS_PING, request, _TIMEOUT_SECONDS + self._pool.connect_seconds)
        except (RpcError, NoReply) as error:
            _log.debug("liveness report failed, will retry", extra=fields(server=server.name, error=error))
            reply = PingReply()
        if contact.report_at is not None:
            contact.report_at = sent_at + reply.pause_seconds if reply.is_accepted else runtime.monotonic() + self._choose_delay()
        # A single report may follow a wrong suspicion. More of them would hide from the servers that its source is isolated.
        if reply.needs_reports or (reply.is_accepted and contact.is_accepted and self._is_lost(server)):
            contact.report_until = runtime.monotonic() + _LINGER_SECONDS
        if reply.needs_sync:
            self._hooks.request_sync()
        if reply.is_accepted != contact.is_accepted:
            contact.is_accepted = reply.is_accepted
            if reply.is_accepted and self._is_doubted(server):
                # The other servers may need reports now, and the next tick could be too late.
                self._send_reports()
            self._update_cut_off()
            self._on_changed(server)
