"""Recovery after a majority of the servers was lost for good: makes the survivors a cluster of their own.

Only the survivor with the newest log is changed: it gets a new last entry with the configuration of the survivors (see
`storage.force_configuration`). The other survivors still have the old configuration. They can only elect the changed server,
because its log is ahead of theirs, and then learn the new configuration from it.
"""

from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Final

import msgspec

from discovery.model.identifiers import Address, ServerId
from discovery.raft.messages import Configuration, Server
from discovery.raft.restart import find_term
from discovery.storage.errors import StorageError
from discovery.storage.files import LOG_FILE, SNAPSHOTS, fsync_dir
from discovery.storage.force_configuration import can_vote, force_configuration, last_entry, latest_configuration
from discovery.storage.log import OWNER, LogStore
from discovery.storage.recovery import recover
from discovery.storage.snapshots import SnapshotStore

COPY_PREFIX: Final = "before-recovery-"
RAFT_DIRECTORY: Final = "raft"


class RecoveryRefused(Exception):
    """Recovery is impossible or not needed. Nothing was changed. The text explains why, and what to do instead."""


class Survivor(msgspec.Struct, frozen=True, kw_only=True):
    """Content of the data directory of a stopped server."""

    directory: Path
    """Directory of its Raft log."""
    id: ServerId
    term: int
    """Highest term that the server has seen."""
    last_term: int
    last_index: int
    snapshot_term: int
    snapshot_index: int
    first_index: int
    terms: tuple[int, ...]
    """Terms of the log entries, from `first_index` on."""
    configuration: Configuration
    can_vote: bool = True
    """False if the server has lost its log, and has received only a part of it since."""

    @property
    def order(self) -> tuple[int, int]:
        """Sort key. Raft considers the log with the higher value to be newer."""
        return self.last_term, self.last_index

    def term_at(self, index: int) -> int | None:
        position = index - self.first_index
        if 0 <= position < len(self.terms):
            return self.terms[position]
        return self.snapshot_term if index == self.snapshot_index else None


class RecoveryPlan(msgspec.Struct, frozen=True, kw_only=True):
    """Changes that the recovery will make."""

    best: Survivor
    """Survivor with the newest log, which becomes the log of the cluster."""
    survivors: tuple[Survivor, ...]
    configuration: Configuration
    """New Raft configuration."""
    lost: tuple[Server, ...]
    """Lost voters. Entries that only they have stored are lost."""
    dropped: tuple[tuple[str, int], ...]
    """Entries of other survivors that are not in the newest log: (server id, number of entries)."""


# --- Read ---


def read_survivor(data_directory: Path) -> Survivor:
    """Read the data directory of a stopped server, or its `raft` subdirectory. Raises `RecoveryRefused`."""
    directory = data_directory / RAFT_DIRECTORY if (data_directory / RAFT_DIRECTORY / LOG_FILE).exists() else data_directory
    if not (directory / LOG_FILE).exists():
        raise RecoveryRefused(f"{data_directory}: there is no {RAFT_DIRECTORY}/{LOG_FILE}: pass the data directory of a server")
    try:
        log = LogStore(directory / LOG_FILE)
        try:
            return _read_log(directory, log)
        finally:
            log.close()
    except (StorageError, OSError) as error:
        raise RecoveryRefused(str(error)) from error


def _read_log(directory: Path, log: LogStore) -> Survivor:
    owner = log.get_meta(OWNER)
    recovered = recover(log, SnapshotStore(directory / SNAPSHOTS))
    configuration = latest_configuration(recovered)
    if owner is None or not configuration.servers:
        raise RecoveryRefused(f"{directory}: this server was never part of a cluster or has lost its log: it is no survivor")
    last_term, last_index = last_entry(recovered)
    snapshot = recovered.snapshot
    first_index = recovered.entries[0].index if recovered.entries else last_index + 1
    return Survivor(
        directory=directory,
        id=ServerId(owner.decode()),
        term=recovered.hard_state.term,
        last_term=last_term,
        last_index=last_index,
        snapshot_term=snapshot.term if snapshot is not None else 0,
        snapshot_index=snapshot.index if snapshot is not None else 0,
        first_index=first_index,
        terms=tuple(find_term(recovered.entries, index) for index in range(first_index, last_index + 1)),
        configuration=configuration,
        can_vote=can_vote(recovered),
    )


# --- Plan ---


def plan_recovery(
    survivors: Sequence[Survivor],
    *,
    other_survivors: Sequence[ServerId] = (),
    addresses: Mapping[ServerId, Address] | None = None,
    is_reachable: Callable[[Server], bool],
) -> RecoveryPlan:
    """Plan how the survivors continue. Raises `RecoveryRefused`, above all if there may still be a quorum.

    `other_survivors` are the ids of survivors on other machines, whose logs must not be newer. `addresses` are new addresses by
    server id. `is_reachable` tests whether a server is alive that counts as lost.
    """
    best = _find_newest(survivors)
    previous = best.configuration
    ids = {survivor.id for survivor in survivors} | set(other_survivors)
    for server_id in ids:
        if previous.get(server_id) is None:
            raise RecoveryRefused(f"server {server_id} is not in the configuration of {best.id}, which has the newest log")
    lost = tuple(server for server in previous.servers if server.id not in ids)
    incomplete = {survivor.id for survivor in survivors if not survivor.can_vote}
    _refuse_quorum(previous, ids - incomplete, [server for server in lost if server.voter and is_reachable(server)])
    new_addresses = addresses or {}
    # Only the best server knows the new configuration at first. It must be a voter, so that it can become the leader.
    voters = (previous.voters() - incomplete) | {best.id}
    remaining = tuple(
        Server(server.id, new_addresses.get(server.id, server.address), voter=server.id in voters)
        for server in previous.servers
        if server.id in ids
    )
    return RecoveryPlan(
        best=best,
        survivors=tuple(survivors),
        configuration=Configuration(remaining),
        lost=tuple(server for server in lost if server.voter),
        dropped=tuple((other.id, count) for other in survivors if (count := _count_dropped(other, best))),
    )


def _find_newest(survivors: Sequence[Survivor]) -> Survivor:
    """Return the survivor with the newest log. Refuse snapshots that contradict it."""
    ids = [survivor.id for survivor in survivors]
    if len(set(ids)) != len(ids):
        raise RecoveryRefused(f"two of the directories belong to the same server: {', '.join(sorted(ids))}")
    best = max(survivors, key=lambda survivor: survivor.order)
    for survivor in survivors:
        term = best.term_at(survivor.snapshot_index)
        if survivor.snapshot_index > best.last_index or (term is not None and term != survivor.snapshot_term):
            raise RecoveryRefused(
                f"server {survivor.id} has applied entry {survivor.snapshot_index}, which is not in the newest log ({best.id}): "
                "one of the two directories is damaged or belongs to a different cluster"
            )
    return best


def _refuse_quorum(previous: Configuration, survivors: set[ServerId], reachable: Sequence[Server]) -> None:
    """Raise `RecoveryRefused` if the survivors and the `reachable` servers are a quorum."""
    voters = previous.voters()
    needed = len(voters) // 2 + 1
    present = len(voters & survivors)
    if present >= needed:
        raise RecoveryRefused(
            f"{present} of {len(voters)} voters survive, which is a quorum: start them, no data is lost. "
            "A server that has lost its log does not count: leave it out of -survivor"
        )
    if present + len(reachable) >= needed:
        alive = ", ".join(f"{server.id} ({server.address})" for server in reachable)
        raise RecoveryRefused(
            f"{present} of {len(voters)} voters survive here, and these are running: {alive}. Together they are a quorum: "
            "start the stopped servers, no data is lost. A server that has lost its log does not count: stop it, and repeat this"
        )


def _count_dropped(other: Survivor, best: Survivor) -> int:
    """Return how many entries at the end of a log are not in the newest log."""
    common = other.last_index
    while common >= other.first_index and best.term_at(common) != other.term_at(common):
        common -= 1
    return other.last_index - common


# --- Apply ---


def apply_plan(plan: RecoveryPlan, now: datetime) -> Path:
    """Write the new configuration, and return the directory with a copy of the previous log.

    Raises `RecoveryRefused`, also if the log has changed since it was read.
    """
    best = plan.best
    copy = best.directory / f"{COPY_PREFIX}{now:%Y%m%dT%H%M%SZ}"
    try:
        log = LogStore(best.directory / LOG_FILE)
        try:
            recovered = recover(log, SnapshotStore(best.directory / SNAPSHOTS))
            if last_entry(recovered) != best.order or recovered.hard_state.term != best.term:
                raise RecoveryRefused(f"{best.directory} has changed since it was read: run the recovery again")
            log.copy_to(copy)
            force_configuration(log, recovered, plan.configuration)
        finally:
            log.close()
    except (StorageError, OSError) as error:
        raise RecoveryRefused(str(error)) from error
    fsync_dir(best.directory)
    return copy
