"""Base class and helpers for the replicated state of a feature. Each feature defines its class `State` in its module `state`."""

from collections.abc import Callable, Collection, Iterator, Mapping
from importlib import import_module
from typing import Any, NamedTuple, Self

from discovery.model.commands import Handler
from discovery.model.feature import Feature
from discovery.model.mesh.peers import MeshPeer
from discovery.model.query_results import QueryResult

from .catalog.writes import Catalog
from .config_entries import ConfigEntries
from .containers.sampling import estimate_rows
from .containers.tables import Changes, Table, Topics
from .kv import KVStore
from .session import Sessions
from .snapshot import Releasable, Rows, SortedCopy


class Section(NamedTuple):
    """Table that is one section of a snapshot. `load` adds rows to it, and raises `ValueError` for invalid ones."""

    table: Table[Any, Any]
    load: Callable[[list[Any]], None]

    def verify(self, rows: list[Any]) -> None:
        """Load the rows, and remove them again. Call this only for a table whose other rows `load` does not need."""
        self.load(rows)
        for key in list(self.table.rows):
            self.table.revert(key, None)

    def capture(self) -> Rows:
        """Copy the current rows, and return a function that yields the copied rows, sorted by key. Any thread may call it."""
        rows = SortedCopy(self.table.rows)
        return lambda: (row for _, row in rows.items())


def table_section(table: Table[Any, Any], key: Callable[[Any], object]) -> Section:
    """Return the section of a table. `key` returns the key of a row."""
    return Section(table, lambda rows: table.load({key(row): row for row in rows}))


class CoreTables(NamedTuple):
    """Tables of the core state, such as the KV store and the catalog, that the state of a feature may use."""

    changes: Changes
    topics: Topics
    config_entries: ConfigEntries
    used_capabilities: set[str]
    kv: KVStore
    sessions: Sessions
    catalog: Catalog


class FeatureState:
    """Base of the class `State` of a feature. Most features override only the constructor, `handlers` and `sections`.

    The object is created on the feature's first command, snapshot row or read. That moment differs between servers, so a newly
    created state must add nothing to a snapshot. A restore replaces the object. Avoid reference cycles, because they would keep
    the replaced object in memory.
    """

    def __init__(self, core: CoreTables) -> None:
        self.changes = core.changes

    def handlers(self) -> list[Handler]:
        """Return the handler for each type in `Feature.commands`."""
        return []

    def find_watermark(self, command: object) -> int | None:
        """Return the `growth.Watermark` of a command that may add data, or None if it does not depend on the stored rows."""
        return None

    def sections(self) -> Mapping[str, Section]:
        """Return the table for each name in `Feature.sections`."""
        return {}

    def capture(self) -> tuple[Mapping[str, Rows], list[Releasable]]:
        """Return the current rows of each snapshot section, and the views to release after the rows are encoded."""
        return {name: section.capture() for name, section in self.sections().items()}, []

    def load(self, section: str, rows: list[Any]) -> None:
        """Add rows of a snapshot. Raises `ValueError`."""
        self.sections()[section].load(rows)

    def verify(self, section: str, rows: list[Any]) -> None:
        """Raise `ValueError` if `load` would reject these rows. This method may run in another thread.

        By default, it just loads the rows. A subclass can override it to check the rows without storing them, which saves memory.
        """
        self.load(section, rows)

    def find_catalog(self, peer_name: str) -> Catalog | None:
        """Return the catalog of a cluster peer, if this feature has one (`catalog/peer_catalogs.py`)."""
        return None

    def list_mesh_peers(self, *, with_exports: bool) -> QueryResult[list[MeshPeer]] | None:
        """Return the cluster peers that have sent their roots, if this feature has them. Changes touch `TRUST_BUNDLES`."""
        return None

    def list_imported_names(self) -> Mapping[str, list[str]]:
        """Return the services that each cluster peer exports to us. Changes touch `IMPORTED_NAMES`."""
        return {}

    def find_last_contact(self, peer_name: str) -> str:
        """Return the time (RFC 3339) of the last contact with a cluster peer that is now silent, or else an empty text."""
        return ""

    def take_over(self, replaced: Self, unix_seconds: float) -> Iterator[None]:
        """Adapt this state, which was loaded from a backup, before it takes the place of `replaced`. The work is done in steps.

        `unix_seconds` is the leader's time at the restore, or 0 if it is unknown.
        """
        return iter(())

    def recover(self, survivors: Collection[str]) -> Iterator[None]:
        """Adapt the state after a recovery from quorum loss, in steps. `survivors` has the ids of the remaining servers.

        The lost servers may have committed later writes, which this state does not have.
        """
        return iter(())

    def release(self) -> Iterator[None]:
        """Free the large tables of a replaced state in steps."""
        return iter(())

    def estimate_memory(self) -> Mapping[str, int]:
        """Return the approximate bytes of this feature's data, by names for operators."""
        return {name: estimate_rows(section.table.rows) for name, section in self.sections().items()}

    @property
    def large_bytes(self) -> int:
        """Size in bytes of this feature's large data outside the KV store.

        A server uses it to estimate the size of its next snapshot.
        """
        return 0


def import_state(feature: Feature) -> type[FeatureState]:
    """Return the class `State` of a feature. The first call imports its module."""
    state: type[FeatureState] = import_module(f"{feature.package}.state").State
    return state
