"""Figures about a replica that only diagnostics use."""

from collections.abc import Mapping

from discovery.model.rpc.requests import DelaysReply
from discovery.raft.core import Raft, Role
from discovery.tasks import runtime
from discovery.telemetry.delays import Delays

from .freshness import Freshness


class LeaderDelays:
    """Record of the periods in which the leader waited for its disk or its followers. `loop` has the event loop's delays."""

    def __init__(self, loop: Delays) -> None:
        self._loop = loop
        self._disk = Delays()
        self._replication = Delays()
        self._confirmation = Delays()
        self._awaited: tuple[int | None, int | None, int | None] = (None, None, None)

    def update(self, raft: Raft, *, is_writing: bool, oldest_round: int | None) -> None:
        """Record what the leader is waiting for. Time in which both the disk and the followers work counts for the disk."""
        commit = raft.commit_index if raft.role is Role.LEADER else None
        if commit is not None and commit >= raft.last_index:
            commit = None
        awaited = (commit, None, oldest_round) if is_writing else (None, commit, oldest_round)
        if awaited != self._awaited:
            for delays, old, new in zip((self._disk, self._replication, self._confirmation), self._awaited, awaited, strict=True):
                if new != old:
                    delays.track(new)
            self._awaited = awaited

    def report(self) -> DelaysReply:
        now = runtime.monotonic()
        return DelaysReply(
            loop=self._loop.relative_to(now),
            disk=self._disk.relative_to(now),
            replication=self._replication.relative_to(now),
            confirmation=self._confirmation.relative_to(now),
        )


def describe_raft(raft: Raft, freshness: Freshness) -> Mapping[str, str]:
    """Return the `raft` section of `consul info`."""
    if raft.role is Role.LEADER:
        contact = "0"
    elif freshness.had_leader:
        contact = f"{freshness.last_contact() * 1000:.3f}ms"
    else:
        contact = "never"
    others = [server for server in raft.configuration.servers if server.voter and server.id != raft.server_id]
    members = " ".join(
        f"{{Suffrage:{'Voter' if server.voter else 'Nonvoter'} ID:{server.id} Address:{server.address}}}"
        for server in raft.configuration.servers
    )
    return {
        "applied_index": str(raft.applied_index),
        "commit_index": str(raft.commit_index),
        "fsm_pending": str(max(0, raft.commit_index - raft.applied_index)),
        "last_contact": contact,
        "last_log_index": str(raft.last_index),
        "last_log_term": str(raft.last_term),
        "last_snapshot_index": str(raft.snapshot.index if raft.snapshot else 0),
        "last_snapshot_term": str(raft.snapshot.term if raft.snapshot else 0),
        "latest_configuration": f"[{members}]",
        "latest_configuration_index": str(raft.configuration_index),
        "num_peers": str(len(others)),
        "protocol_version": "3",
        "protocol_version_max": "3",
        "protocol_version_min": "0",
        "snapshot_version_max": "1",
        "snapshot_version_min": "0",
        "state": "Candidate" if raft.role is Role.PRE_CANDIDATE else raft.role.name.capitalize(),
        "term": str(raft.term),
    }
