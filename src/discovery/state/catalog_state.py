"""The parts of the state that a write of keys cannot change: the catalog, its config entries and coordinates, and the ACLs.

A service lookup needs nothing else. So it can read them while a large deletion of keys is half applied.
"""

from collections.abc import Iterable
from typing import Final

from discovery.base.identifiers import fold
from discovery.model import commands as c

from .catalog.reads import CatalogReads
from .change_feed import ChangeFeed, ChangeRecord
from .database import Database
from .watches import Watches

LONG_LIST: Final = 4096
"""Minimum number of rows for which a list counts as long, and is read in chunks."""
_LONG_LIST_WITH_TIMES: Final = 1024
"""Lower value of `LONG_LIST` for reads that add status times to checks. They are slower, because they copy each check."""


def changes_only_keys(commands: Iterable[c.Command[object]]) -> bool:
    """Return whether the commands leave a `CatalogState` unchanged. Those for sessions do not, because they can change checks."""
    for command in commands:
        if type(command) is not c.KV and (type(command) is not c.Txn or any(op.kv is None for op in command.request.ops)):
            return False
    return True


class CatalogState:
    """State without keys, sessions and features. Add only what no command of `changes_only_keys` changes.

    `StateStore` extends this class, so a function for it also accepts the store.
    """

    def __init__(self, watches: Watches, feed: ChangeFeed) -> None:
        self.watches = watches
        self._feed = feed
        self.index = 0
        """State index: the number of commands applied so far, or higher after a restore.

        In `StateStore.catalog_state`, it rises only after all commands of a block.
        """

    def _set_database(self, database: Database) -> None:
        self._database = database
        self.acl = database.acl
        self.catalog = database.catalog
        self.catalog_reads = database.reads
        self.coordinates = database.coordinates
        self.config_entries = database.config_entries

    def reads_of(self, peer_name: str) -> CatalogReads:
        """Return the reads of a cluster peer's catalog, or of the local one for an empty name. Do not keep the object."""
        return self._database.read_peer(fold(peer_name)) if peer_name else self.catalog_reads

    def service_is_large(self, name: str, *, with_times: bool = False, peer_name: str = "") -> bool:
        """Return whether a service has so many instances that they should be read in chunks."""
        catalog = self.reads_of(peer_name).catalog if peer_name else self.catalog
        return len(catalog.services.by_name[fold(name)]) >= (_LONG_LIST_WITH_TIMES if with_times else LONG_LIST)

    def find_last_contact(self, peer_name: str) -> str:
        """Return the time (RFC 3339) of the last contact with a cluster peer that is now silent, or else an empty text."""
        return max((state.find_last_contact(fold(peer_name)) for state in self._database.features.values()), default="")

    def is_replaced(self, index: int) -> bool:
        """Return whether a start or a restore has replaced the state at or after the state index `index`."""
        # A restore of ranged keys is a transfer, which keeps the indexes of the entries.
        return index <= max(self._feed.started_at, self._database.kv.transferred_at)

    def list_catalog_changes(self, index: int) -> list[ChangeRecord] | None:
        """Return the changes of nodes, instances and checks after `index`, or None if the change feed has dropped some."""
        return self._feed.list_catalog_after(index) if self._feed.is_complete_after(index) else None
