"""Liveness reports, with which client agents show a server that they are alive although its gossip says otherwise.

`client/server_contact.py` explains when a client sends them. Followers record them too, so that a new leader already
has them when it first reconciles the members.
"""

from collections.abc import Callable
from typing import Final

from discovery.acl.permissions import NODE, Access
from discovery.acl.resolver import Identities
from discovery.model.records import CRITICAL, SERF_CHECK_ID, Node
from discovery.model.rpc.requests import LivenessReport, PingReply
from discovery.model.server_members import ALIVE, Member
from discovery.replication.replica import Replica
from discovery.state.store import StateStore
from discovery.tasks import running_time

_VALID_SECONDS: Final = 3.0
"""Lifetime of a report. Gossip needs longer to declare a failure, so a dead machine's last report delays nothing."""


def find_failure_index(store: StateStore, node: str) -> int:
    """Return the index at which a node's `serfHealth` became critical, or 0 if it is not critical."""
    check = store.catalog.find_check(node, SERF_CHECK_ID)
    return check.modify_index if check is not None and check.status == CRITICAL else 0


class LivenessReports:
    """Latest report of each node. On the leader, `on_return` is called with the name of a failed node that reports."""

    def __init__(self, replica: Replica, on_return: Callable[[str], None]) -> None:
        self._replica = replica
        self._on_return = on_return
        self._reports: dict[str, tuple[LivenessReport, float]] = {}
        """Reports and their expiry times, by node name."""
        self._alive_members: set[str] = set()

    def on_member_changed(self, member: Member) -> None:
        if member.status == ALIVE:
            self._alive_members.add(member.name)
        else:
            self._alive_members.discard(member.name)
            self._drop_if_expired(member.name)

    def find(self, node: Node) -> LivenessReport | None:
        """Return the valid report of a node, or None."""
        self._drop_if_expired(node.node)
        return self._reports[node.node][0] if node.node in self._reports else None

    def _drop_if_expired(self, name: str) -> None:
        if name in self._reports and running_time.now() >= self._reports[name][1]:
            del self._reports[name]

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
        self._reports[node.node] = (report, running_time.now() + _VALID_SECONDS)
        failed_at = find_failure_index(store, node.node)
        if failed_at and self._replica.leader_ready:
            self._on_return(node.node)
        return PingReply(
            is_accepted=True, needs_reports=node.node not in self._alive_members, needs_sync=failed_at not in (0, report.synced)
        )
