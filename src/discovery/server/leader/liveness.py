"""Liveness reports, with which client agents show a server that they are alive although its gossip says otherwise.

`client/server_contact.py` explains when a client sends them. Followers record them too, so that a new leader already
has them when it first reconciles the members.

A fault of the servers' gossip, or of a whole zone, makes many clients report. A reporter is *isolated* if it is the only one
among at least three clients, or if fewer than a tenth of the clients report. It then has the fault itself, applications probably
cannot reach it either, and its reports do not count. Only clients that report or are alive in gossip are counted. Consul's are
not, because they cannot report.

An isolated client spreads wrong suspicions, which make other clients report once or twice. So only *lasting* reporters can undo a
failure. All reporters can prevent one, because the clients do not notice a fault of the servers at the same moment.

A lasting reporter whose report expires has *stopped*. It may be dead, or gossip may work again, so the leader checks which it is.
It does not wait for its own gossip to declare a failure, which takes up to a minute while that gossip is blocked.
"""

import logging
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from discovery.acl.permissions import NODE, Access
from discovery.acl.resolver import Identities
from discovery.model.records import CRITICAL, SERF_CHECK_ID, Node
from discovery.model.rpc.requests import LivenessReport, PingReply
from discovery.model.server_members import ALIVE, CAPABILITIES_TAG, Member, parse_server
from discovery.replication.replica import Replica
from discovery.state.store import StateStore
from discovery.tasks import running_time
from discovery.telemetry.rate_limited_log import RateLimitedLog

_limited_log = RateLimitedLog(logging.getLogger(__name__))

_VALID_SECONDS: Final = 3.0
"""Lifetime of a report. Gossip needs longer to declare a failure, so a dead machine's last report delays nothing.

In a large pool, the lifetime grows by as much as gossip's suspicion timeout, so that clients can report less often.
"""
_LASTING_SECONDS: Final = 2.5
"""Time after which a reporter is lasting. Reports are a second apart, so with a whole number, jitter would decide."""
_EXPIRY_CHECK_SECONDS: Final = 0.5
_MIN_CLIENTS: Final = 3
_CLIENTS_PER_REPORTER: Final = 10


class _Reporter(NamedTuple):
    """Latest report of a node, with the running times of its expiry and of the first report in its uninterrupted series."""

    report: LivenessReport
    expires_at: float
    first_at: float


@dataclass
class StoppedReporter:
    is_restarting: bool
    first_ping_at: float | None = None
    """Running time at which the leader began to ping the node."""


def find_failure_index(store: StateStore, node: str) -> int:
    """Return the index at which a node's `serfHealth` became critical, or 0 if it is not critical."""
    check = store.catalog.find_check(node, SERF_CHECK_ID)
    return check.modify_index if check is not None and check.status == CRITICAL else 0


class LivenessReports:
    """Latest report of each node. On the leader, `recheck` is called with a failed node that reports, or a node that stops."""

    def __init__(
        self,
        replica: Replica,
        recheck: Callable[[str], None],
        is_suspect: Callable[[str], bool],
        extra_suspicion_seconds: Callable[[], float],
    ) -> None:
        self._extra_suspicion_seconds = extra_suspicion_seconds
        self._replica = replica
        self._recheck = recheck
        self._is_suspect = is_suspect
        self._reporters: OrderedDict[str, _Reporter] = OrderedDict()
        """Nodes with a valid report by name, in the order of expiry."""
        self._lasting: set[str] = set()
        self._alive_clients: set[str] = set()
        self._quiet_clients: set[str] = set()
        """The part of `_alive_clients` that does not report."""
        self.stopped: dict[str, StoppedReporter] = {}
        """Stopped reporters by name, on the leader. Each remains until its node shows a sign of life, or is removed."""
        self._timer: running_time.Timer | None = None

    def on_member_changed(self, member: Member) -> None:
        self._alive_clients.discard(member.name)
        self._quiet_clients.discard(member.name)
        if member.status == ALIVE and CAPABILITIES_TAG in member.tags and parse_server(member) is None:
            self._alive_clients.add(member.name)
            self.stopped.pop(member.name, None)
            if member.name not in self._reporters:
                self._quiet_clients.add(member.name)

    def find(self, node: Node, *, has_failed: bool) -> LivenessReport | None:
        """Return the valid report of a node, or None if it has none or is isolated. `has_failed` is its state in the catalog."""
        self._drop_expired()
        if node.node not in self._reporters:
            return None
        if self._is_isolated(has_failed=has_failed):
            _limited_log.warning("member can use RPC, but other agents cannot reach it; check its firewall", member=node.node)
            return None
        return self._reporters[node.node].report

    def _is_isolated(self, *, has_failed: bool) -> bool:
        reporters = len(self._lasting if has_failed else self._reporters)
        clients = len(self._reporters) + len(self._quiet_clients)
        if clients <= _CLIENTS_PER_REPORTER:
            # Without gossip, a server takes long to declare dead clients failed. In a larger pool, a few do not matter.
            clients -= sum(map(self._is_suspect, self._quiet_clients))
        # A failed node must not return merely because another client is down.
        return clients >= _MIN_CLIENTS - has_failed and (reporters <= 1 or reporters * _CLIENTS_PER_REPORTER < clients)

    def _drop_expired(self) -> None:
        now = running_time.now()
        while self._reporters and next(iter(self._reporters.values())).expires_at <= now:
            name, reporter = self._reporters.popitem(last=False)
            if name in self._lasting and self._replica.leader_ready:
                self.stopped[name] = StoppedReporter(reporter.report.is_restarting)
                self._recheck(name)
            self._lasting.discard(name)
            if name in self._alive_clients:
                self._quiet_clients.add(name)

    def _watch_expiry(self) -> None:
        self._drop_expired()
        self._timer = running_time.Timer(_EXPIRY_CHECK_SECONDS, self._watch_expiry) if self._lasting else None

    async def record(self, identities: Identities, report: LivenessReport) -> PingReply:
        """Record a report if its token may write the node. Such a token could also write `serfHealth` itself."""
        if report.server_id != self._replica.server_id:
            return PingReply()
        (await identities.resolve(report.token)).require(NODE, Access.WRITE, report.node)
        return await self._replica.reader.read(self._accept, report)

    def _accept(self, store: StateStore, report: LivenessReport) -> PingReply:
        node = store.catalog.find_node(report.node)
        if node is None or (node.node, node.id.lower()) != (report.node, report.node_id.lower()):
            return PingReply()
        self._drop_expired()
        now = running_time.now()
        first_at = self._reporters.pop(node.node).first_at if node.node in self._reporters else now
        extra_seconds = self._extra_suspicion_seconds()
        self._reporters[node.node] = _Reporter(report, now + _VALID_SECONDS + extra_seconds, first_at)
        self._quiet_clients.discard(node.node)
        if self.stopped.pop(node.node, None) is not None:
            self._recheck(node.node)
        if now - first_at >= _LASTING_SECONDS + extra_seconds:
            self._lasting.add(node.node)
            if self._timer is None:
                self._watch_expiry()
        failed_at = 0 if self._is_isolated(has_failed=True) else find_failure_index(store, node.node)
        if failed_at and self._replica.leader_ready:
            self._recheck(node.node)
        return PingReply(
            is_accepted=True,
            needs_reports=node.node not in self._alive_clients,
            needs_sync=failed_at not in (0, report.synced),
            pause_seconds=extra_seconds / 2,
        )
