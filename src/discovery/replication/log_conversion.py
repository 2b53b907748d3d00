"""Conversion of log entries from before release 0.5.0 (`old_entries`), when a server starts.

The old entries contain writes that the old store rejected. Whether it did can depend on the state, so the conversion replays the
log on a scratch store. A rejected command becomes `Skipped`, which uses up the same state index, and any other is admitted.

The rule: each entry keeps its index and its term, and its new data depends only on the entries before it. Two logs that agree up
to an index therefore still agree after their conversions, as Raft requires. For example:

1. Three servers stop. A and B have the entries up to 10. C also has the entry 11, which was never committed.
2. Each converts its own log, and gets the same entries up to 10.
3. A becomes the leader, and replaces entry 11 of C as usual.

A snapshot of the replayed state would not work. The log has no commit index, so C would treat entry 11 as committed.

Entries are replaced in transactions, so each is either old or converted. After an interruption, the next start replays the
converted entries, and continues with the same state.
"""

import logging
from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module
from typing import Final

from msgspec.structs import replace

from discovery.model import commands as c
from discovery.raft.messages import Configuration, Entry, EntryKind, SnapshotMeta, decode_configuration
from discovery.state.store import StateStore
from discovery.storage.errors import DiskFull, StorageFailed
from discovery.storage.force_configuration import is_forced
from discovery.storage.log import LogStore
from discovery.telemetry import fields

from .old_entries import needs_old_rules

BATCH_BYTES: Final = 1 << 20
"""Size of the entries that are read and replaced at once. It limits the memory and the free space that a conversion needs."""


def convert_log(
    log_store: LogStore, store: StateStore, snapshot: SnapshotMeta | None, last_index: int, log: logging.Logger
) -> None:
    """Convert the entries after `snapshot`, up to `last_index`. Raises `StorageError`.

    `store` must have the state of the snapshot. Discard it afterwards, because it has applied entries that may not be committed.
    """
    index, term = (snapshot.index, snapshot.term) if snapshot else (0, 0)
    if last_index <= index:
        return
    log.info("converting the Raft log of a release before 0.5.0", extra=fields(file=log_store.path, entries=last_index - index))
    old_rules = import_module(f"{store.schema.owners['config_entries'].package}.old_rules")
    configuration = snapshot.configuration if snapshot else Configuration()
    while index < last_index:
        converted: list[Entry] = []
        entries = log_store.read(index + 1, last_index, BATCH_BYTES)
        for entry in entries:
            if entry.kind is EntryKind.COMMAND:
                # Each later release gives the cluster an ID after its first election.
                is_first_release = bool(configuration.servers) and not configuration.cluster_id
                converted += _replay(store, entry, partial(old_rules.is_rejected, is_first_release=is_first_release))
            elif entry.kind is EntryKind.CONFIGURATION:
                configuration = decode_configuration(entry.data)
                if is_forced(entry, term):
                    list(store.recover(configuration.ids()))
            term = entry.term
        index = entries[-1].index
        try:
            if converted:
                log_store.rewrite(converted)
        except DiskFull as error:
            raise StorageFailed(
                f"{error}. The conversion of the Raft log was interrupted, and no data is lost. Free some space, and start again"
            ) from error


def _replay(store: StateStore, entry: Entry, is_rejected: Callable[[StateStore, c.Command[object]], bool]) -> Iterator[Entry]:
    """Apply an entry, and yield its replacement if it needs one."""
    try:
        block = store.schema.decode_block(entry.data)
    except ValueError, RecursionError:
        # No server can have applied this entry, or any later one of this log.
        return
    if not needs_old_rules(block):
        store.apply(block)
        return
    for position, command in enumerate(block):
        if needs_old_rules([command]):
            block[position] = c.Skipped() if is_rejected(store, command) else replace(command, is_admitted=True)
        store.apply([block[position]])
    yield Entry(entry.index, entry.term, entry.kind, c.encode_block(block))
