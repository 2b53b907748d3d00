"""Recovery after a majority of the servers was lost for good: makes the survivors a cluster of their own.

Only the survivor with the newest log is changed: it gets a new last entry with the configuration of the survivors (see
`storage.force_configuration`). The other survivors still have the old configuration. They can only elect the changed server,
because its log is ahead of theirs, and then learn the new configuration from it.

If files are corrupt, the log of the cluster is made of the intact parts of all survivors (see `storage.salvage`). It replaces the
files of the first one, because the other directories may be copies from other machines.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import Final

import msgspec

from discovery.base.identifiers import Address, ServerId
from discovery.raft.messages import UNKNOWN_VOTE, Configuration, HardState, Server
from discovery.raft.restart import find_term
from discovery.storage.corrupt_log import CorruptLogReader
from discovery.storage.errors import CorruptLog, StorageError
from discovery.storage.files import LOG_FILE, SNAPSHOTS, fsync_dir
from discovery.storage.force_configuration import can_vote, force_configuration, last_entry, latest_configuration
from discovery.storage.log import LogStore
from discovery.storage.recovery import RecoveredState, recover
from discovery.storage.replacement import finish_replacement, list_set_aside, replace_files
from discovery.storage.salvage import Remains, SalvagedLog, salvage, salvage_without_loss
from discovery.storage.snapshots import SnapshotStore

COPY_PREFIX: Final = "before-recovery-"
RAFT_DIRECTORY: Final = "raft"


class RecoveryRefused(Exception):
    """Recovery is impossible or not needed. Nothing was changed. The text explains why, and what to do instead."""


class QuorumSurvives(RecoveryRefused):
    """Error that says that no recovery is needed, because the surviving servers are still a quorum."""


class Survivor(msgspec.Struct, frozen=True, kw_only=True):
    """Content of the data directory of a stopped server."""

    directory: Path
    """Directory of the server's Raft log."""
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
    corrupt: tuple[Remains, ...] = ()
    """What can be read from the server's corrupt files, and from the files that it has written since the corruption.

    If this is not empty, the other fields describe only the intact parts.
    """

    @property
    def order(self) -> tuple[int, int]:
        """Sort key. Raft considers the log with the higher value to be newer."""
        return self.last_term, self.last_index

    def term_at(self, index: int) -> int | None:
        position = index - self.first_index
        if 0 <= position < len(self.terms):
            return self.terms[position]
        return self.snapshot_term if index == self.snapshot_index else None


class Corruption(msgspec.Struct, frozen=True, kw_only=True):
    """Result of combining the intact parts of all survivors."""

    log: SalvagedLog
    lost_entries: int
    """Number of known entries after the end of `log`."""
    is_end_known: bool
    """Whether it is certain that no later entry was committed, because too many voters are known not to have stored one."""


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
    corruption: Corruption | None = None
    """What can be saved from corrupt files, and what is lost. None unless a survivor has corrupt files."""


# --- Read ---


def read_survivor(data_directory: Path, default_id: ServerId | None = None) -> Survivor:
    """Read the data directory of a stopped server, or its `raft` subdirectory. Raises `RecoveryRefused`.

    A corrupt log that has lost its ID gets `default_id`, or else the one in the file `node-id`.
    """
    directory = data_directory / RAFT_DIRECTORY if (data_directory / RAFT_DIRECTORY).is_dir() else data_directory
    if (data_directory / LOG_FILE).exists():
        directory = data_directory
    try:
        finish_replacement(directory)
        if not any(directory.glob(f"{LOG_FILE}*")):
            raise RecoveryRefused(
                f"{data_directory}: there is no {RAFT_DIRECTORY}/{LOG_FILE}: pass the data directory of a server"
            )
        try:
            with closing(LogStore(directory / LOG_FILE)) as log:
                recovered = recover(log, SnapshotStore(directory / SNAPSHOTS))
                if can_vote(recovered) or not list_set_aside(directory):
                    return _describe_intact(directory, log.read_owner(), recovered)
        except CorruptLog:
            return _read_corrupt(directory, default_id, is_set_aside=False)
        return _read_corrupt(directory, default_id, is_set_aside=True)
    except (StorageError, OSError) as error:
        raise RecoveryRefused(str(error)) from error


def _read_corrupt(directory: Path, default_id: ServerId | None, *, is_set_aside: bool) -> Survivor:
    current = Remains(directory)
    is_repaired_alone = not is_set_aside and salvage_without_loss(current) is not None
    has_vote = is_repaired_alone and current.log.hard_state.vote != UNKNOWN_VOTE
    sources = (current, *map(Remains, () if has_vote else list_set_aside(directory)))
    id_file = directory.parent / "node-id"
    owner = next(filter(None, (each.log.owner for each in sources)), default_id) or ServerId(id_file.read_text().strip().lower())
    return _describe_salvaged(directory, owner, salvage(sources), sources, has_vote=has_vote)


def _describe_salvaged(
    directory: Path, owner: ServerId, log: SalvagedLog, sources: Sequence[Remains], *, has_vote: bool
) -> Survivor:
    known = [each for each in sources if each.configuration.servers]
    return Survivor(
        directory=directory,
        id=owner,
        term=max(max(each.log.hard_state.term, each.order[0]) for each in sources),
        last_term=log.order[0],
        last_index=log.order[1],
        snapshot_term=log.base_term,
        snapshot_index=log.base_index,
        first_index=log.base_index + 1,
        terms=tuple(each.log.terms[index] for index, each in enumerate(log.entries, log.base_index + 1)),
        configuration=max(known, key=lambda each: each.order).configuration if known else Configuration(),
        can_vote=has_vote,
        corrupt=tuple(sources),
    )


def _describe_intact(directory: Path, owner: ServerId | None, recovered: RecoveredState) -> Survivor:
    configuration = latest_configuration(recovered)
    if owner is None or not configuration.servers:
        raise RecoveryRefused(f"{directory}: this server was never part of a cluster or has lost its log: it is not a survivor")
    last_term, last_index = last_entry(recovered)
    snapshot = recovered.snapshot
    first_index = recovered.entries[0].index if recovered.entries else last_index + 1
    return Survivor(
        directory=directory,
        id=owner,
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
    """Plan how the surviving servers continue as a cluster. Raises `RecoveryRefused`, above all if there may still be a quorum.

    `other_survivors` are the ids of survivors on other machines, whose logs must not be newer. `addresses` are new addresses by
    server id. `is_reachable` tests whether a server that is assumed lost is in fact running.
    """
    if len({survivor.id for survivor in survivors}) != len(survivors):
        raise RecoveryRefused(
            f"two of the directories belong to the same server: {', '.join(sorted(each.id for each in survivors))}"
        )
    best = max(survivors, key=lambda survivor: survivor.order)
    corruption = None
    if any(survivor.corrupt for survivor in survivors):
        best, corruption = _combine(survivors)
    _check_snapshots(survivors, best)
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
        corruption=corruption,
        dropped=tuple((other.id, count) for other in survivors if (count := _count_dropped(other, best))),
    )


def plan_salvage(survivors: Sequence[Survivor]) -> tuple[Survivor, Corruption] | None:
    """Plan the repair of corrupt logs without a change of the Raft configuration, which is left to the running Raft group.

    Return the first survivor as `apply_salvage` will leave it, and a description of what is lost. Return None if nothing is
    corrupt, or if the intact logs are a quorum. Raises `RecoveryRefused`.
    """
    voters = max(survivors, key=lambda survivor: survivor.order).configuration.voters()
    intact = {survivor.id for survivor in survivors if survivor.can_vote}
    if 2 * len(voters & intact) > len(voters) or not any(each.corrupt and not each.can_vote for each in survivors):
        return None
    return _combine(survivors)


def _combine(survivors: Sequence[Survivor]) -> tuple[Survivor, Corruption]:
    """Combine the intact parts of all survivors' logs. Return the first survivor with that log, and what is still missing."""
    try:
        remains = {survivor.id: survivor.corrupt or (Remains(survivor.directory),) for survivor in survivors}
    except (StorageError, OSError) as error:
        raise RecoveryRefused(str(error)) from error
    sources = [each for group in remains.values() for each in group]
    clusters = {each.configuration.cluster_id: str(each.directory) for each in sources if each.configuration.cluster_id}
    if len(clusters) > 1:
        raise RecoveryRefused(
            f"{' and '.join(clusters.values())} are from different clusters: leave out or move away the wrong one"
        )
    log = salvage(sources)
    first = survivors[0]
    best = _describe_salvaged(first.directory, first.id, log, sources, has_vote=True)
    if not best.last_index or not best.configuration.servers:
        raise RecoveryRefused(
            "no snapshot and not even the first entry is intact: also pass copies of the data directories of the other servers. "
            f"Without those, move the directory {RAFT_DIRECTORY} away on all servers, start them, and restore a backup. "
            "That loses all writes since the backup"
        )
    # Entries of an older term after the end of the new log were never committed.
    ends = [
        max(each.log.last_index, each.order[1])
        for each in sources
        if each.order > log.order or each.log.last_index > each.order[1]
    ]
    voters = best.configuration.voters()
    complete = [
        survivor
        for survivor in survivors
        if survivor.id in voters
        and all(each.log.is_end_known for each in remains[survivor.id])
        and any(each.log.hard_state.vote != UNKNOWN_VOTE for each in remains[survivor.id])
    ]
    lost_entries = max(max(ends, default=0) - best.last_index, int(any(each.order > log.order for each in sources)))
    return best, Corruption(log=log, lost_entries=lost_entries, is_end_known=2 * len(complete) >= len(voters))


def _check_snapshots(survivors: Sequence[Survivor], best: Survivor) -> None:
    """Raise `RecoveryRefused` if a survivor's snapshot ends with an entry that the newest log (`best`) does not have."""
    for survivor in survivors:
        term = best.term_at(survivor.snapshot_index)
        if survivor.snapshot_index > best.last_index or (term is not None and term != survivor.snapshot_term):
            raise RecoveryRefused(
                f"server {survivor.id} has applied entry {survivor.snapshot_index}, which is not in the newest log ({best.id}): "
                "one of the two directories is corrupt or belongs to a different cluster"
            )


def _refuse_quorum(previous: Configuration, survivors: set[ServerId], reachable: Sequence[Server]) -> None:
    """Raise `RecoveryRefused` if the survivors and the `reachable` servers are a quorum."""
    voters = previous.voters()
    needed = len(voters) // 2 + 1
    present = len(voters & survivors)
    if present >= needed:
        raise QuorumSurvives(
            f"{present} of {len(voters)} voters survive, which is a quorum: start them, no data is lost. "
            "A server with a lost or corrupt log does not count: leave it out of -survivor"
        )
    if present + len(reachable) >= needed:
        alive = ", ".join(f"{server.id} ({server.address})" for server in reachable)
        raise RecoveryRefused(
            f"{present} of {len(voters)} voters survive here, and these are running: {alive}. Together they are a quorum: "
            "start the stopped servers, no data is lost. "
            "A server with a lost or corrupt log does not count: stop it, and repeat this"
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

    Raises `RecoveryRefused` if that fails, or if the log has changed since it was read.
    """
    best = plan.best
    if plan.corruption is not None:
        return apply_salvage(best, plan.corruption, now, plan.configuration)
    copy = best.directory / _name_copy(now)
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


def apply_salvage(best: Survivor, corruption: Corruption, now: datetime, configuration: Configuration | None = None) -> Path:
    """Replace the files of `best` by the intact parts of all logs, and return the directory with the previous files.

    Unless a new `configuration` is given, that server has no vote afterwards. Raises `RecoveryRefused`.
    """

    def create(new: Path) -> None:
        read = best.corrupt[0].log
        found = CorruptLogReader(best.directory / LOG_FILE)
        if (read.hard_state, read.terms) != (found.hard_state, found.terms):
            raise RecoveryRefused(f"{best.directory} has changed since it was read: run the recovery again")
        # The vote in the last term may be unknown, so `force_configuration` must begin a later one.
        corruption.log.write(new, best.id, HardState(best.term, UNKNOWN_VOTE))
        if configuration is not None:
            with closing(LogStore(new / LOG_FILE)) as log:
                force_configuration(log, recover(log, SnapshotStore(new / SNAPSHOTS)), configuration)

    try:
        return replace_files(best.directory, _name_copy(now), create)
    except (StorageError, OSError) as error:
        raise RecoveryRefused(str(error)) from error


def _name_copy(now: datetime) -> str:
    return f"{COPY_PREFIX}{now:%Y%m%dT%H%M%SZ}"
