"""Forced replacement of the configuration in a cluster that has permanently lost its majority.

The new configuration is appended to the log without a vote, and takes effect at once. Stored entries do not change. Its term is
far above any term that the lost servers may have used. The order of the surviving logs stays the same, so Raft itself resolves
entries that only some of them have.
"""

from __future__ import annotations

from discovery.raft.configuration import check_configuration
from discovery.raft.messages import Configuration, Entry, EntryKind, HardState, decode_configuration, encode_configuration

from .log import LogStore
from .recovery import RecoveredState

TERM_GAP = 1000
"""Number of elections that the lost servers may have held among themselves."""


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


def is_forced(entry: Entry, previous_term: int) -> bool:
    """Return whether `force_configuration` has written an entry. A leader never begins its term with a configuration."""
    return entry.kind is EntryKind.CONFIGURATION and entry.term == previous_term + TERM_GAP


def force_configuration(log: LogStore, recovered: RecoveredState, configuration: Configuration) -> None:
    """Append `configuration` to the log, unless it is already the last entry. Raise `ConfigurationRefused` or `StorageFailed`.

    The cluster id stays the same.
    """
    check_configuration(configuration)
    configuration = Configuration(configuration.servers, latest_configuration(recovered).cluster_id)
    data = encode_configuration(configuration)
    if recovered.entries and recovered.entries[-1].kind is EntryKind.CONFIGURATION and recovered.entries[-1].data == data:
        return
    last_term, last_index = last_entry(recovered)
    term = last_term + TERM_GAP
    hard_state = recovered.hard_state
    if hard_state.term < term:
        hard_state = HardState(term, "")
    log.append([Entry(last_index + 1, term, EntryKind.CONFIGURATION, data)], hard_state)
