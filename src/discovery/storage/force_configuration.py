"""Forced replacement of the configuration in a cluster that has permanently lost quorum.

The new configuration is appended to the log without a vote, and takes effect at once. Stored entries do not change. Its term is
far above any term that the lost servers may have used. The order of the surviving logs stays the same, so Raft itself resolves
entries that only some of them have.
"""

from discovery.raft.configuration import check_configuration
from discovery.raft.messages import (
    UNKNOWN_VOTE,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    decode_configuration,
    encode_configuration,
)

from .log import LogStore
from .recovery import RecoveredState

TERM_GAP = 1000
"""Amount by which a forced configuration raises the term. The lost servers are assumed to have held fewer elections than this."""


def latest_configuration(recovered: RecoveredState) -> Configuration:
    """Return the configuration in effect. It is empty if the server was never part of a cluster."""
    for entry in reversed(recovered.entries):
        if entry.kind is EntryKind.CONFIGURATION:
            return decode_configuration(entry.data)
    return recovered.snapshot.configuration if recovered.snapshot is not None else Configuration()


def last_entry(recovered: RecoveredState) -> tuple[int, int]:
    """Return (term, index) of the last entry. Raft compares logs by these values."""
    if recovered.entries:
        return recovered.entries[-1].term, recovered.entries[-1].index
    return (recovered.snapshot.term, recovered.snapshot.index) if recovered.snapshot is not None else (0, 0)


def can_vote(recovered: RecoveredState) -> bool:
    """Return whether the server would vote after a start, and not wait for a leader to rebuild it (`raft.core`)."""
    return recovered.hard_state.term > 0 and recovered.hard_state.vote != UNKNOWN_VOTE


def is_forced(entry: Entry, previous_term: int) -> bool:
    """Return whether `force_configuration` has written `entry`. `previous_term` is the term of the entry before it.

    A forced entry is a configuration whose term is `TERM_GAP` above the previous term. A leader cannot write such an entry,
    because the first entry of its term is always a no-op entry.
    """
    return entry.kind is EntryKind.CONFIGURATION and entry.term == previous_term + TERM_GAP


def force_configuration(log: LogStore, recovered: RecoveredState, configuration: Configuration) -> None:
    """Append `configuration` to the log, unless it is already the last entry. Raise `ConfigurationRefused` or `StorageFailed`.

    The cluster id stays the same. If the server was waiting for a leader to rebuild its lost log, it may now vote again. By
    forcing a configuration, the operator accepts that entries may be lost.
    """
    check_configuration(configuration)
    configuration = Configuration(configuration.servers, latest_configuration(recovered).cluster_id)
    data = encode_configuration(configuration)
    last = recovered.entries[-1] if recovered.entries else None
    if last and last.kind is EntryKind.CONFIGURATION and last.data == data and can_vote(recovered):
        return
    last_term, last_index = last_entry(recovered)
    term = last_term + TERM_GAP
    hard_state = recovered.hard_state
    if hard_state.term < term:
        hard_state = HardState(term, "")
    elif not can_vote(recovered):
        hard_state = HardState(hard_state.term + 1, "")
    log.append([Entry(last_index + 1, term, EntryKind.CONFIGURATION, data)], hard_state)
