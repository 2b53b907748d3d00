"""What a feature adds to the replicated state: the class `State` in its module `state`."""

from collections.abc import Callable, Collection, Iterator, Mapping
from importlib import import_module
from typing import Any, NamedTuple, Self

from discovery.model.feature import Feature

from .catalog import Catalog
from .config_entries import ConfigEntries
from .kv import KVStore
from .session import Sessions
from .snapshot import Releasable, Rows, iterate_sorted
from .tables import Changes, Table, Topics

Handler = Callable[[Any], Any]
"""Function that executes a command. It returns the result, or `Steps` that end with it, or raises `RequestFailed`."""


class Section(NamedTuple):
    """Table that is one section of a snapshot. `load` adds rows to it, and raises `ValueError` for invalid ones."""

    table: Table[Any, Any]
    load: Callable[[list[Any]], None]

    def capture(self) -> Rows:
        """Return a function that yields the present rows by key. Another thread may call it."""
        rows = dict(self.table.rows)
        return lambda: (rows[key] for key in iterate_sorted(rows))


def table_section(table: Table[Any, Any], key: Callable[[Any], object]) -> Section:
    """Return the section of a table. `key` returns the key of a row."""
    return Section(table, lambda rows: table.load({key(row): row for row in rows}))


class CoreTables(NamedTuple):
    """The parts of the core on which the tables of a feature may build."""

    changes: Changes
    topics: Topics
    config_entries: ConfigEntries
    used_capabilities: set[str]
    kv: KVStore
    sessions: Sessions
    catalog: Catalog


class FeatureState:
    """Base of the class `State` of a feature. Most features override only the constructor, `handlers` and `sections`.

    It is created with the feature's first command, row or read, which differs between servers. So a new one must add nothing to
    a snapshot. A restore replaces it. Avoid reference cycles, which keep the replaced one in memory.
    """

    def __init__(self, core: CoreTables) -> None:
        self.changes = core.changes

    def handlers(self) -> Mapping[type, Handler]:
        """Return the function for each type in `Feature.commands`."""
        return {}

    def sections(self) -> Mapping[str, Section]:
        """Return the table for each name in `Feature.sections`."""
        return {}

    def capture(self) -> tuple[Mapping[str, Rows], list[Releasable]]:
        """Return the present rows of each section, and the views to release after they are encoded."""
        return {name: section.capture() for name, section in self.sections().items()}, []

    def load(self, section: str, rows: list[Any]) -> None:
        """Add rows of a snapshot. Raises `ValueError`."""
        self.sections()[section].load(rows)

    def verify(self, section: str, rows: list[Any]) -> None:
        """Raise `ValueError` for the rows that `load` refuses. It need not store them, and may run in another thread."""
        self.load(section, rows)

    def take_over(self, replaced: Self, unix_seconds: float) -> Iterator[None]:
        """Prepare the state from a backup to follow `replaced`, in steps. `unix_seconds` is the leader's time, or 0."""
        return iter(())

    def recover(self, survivors: Collection[str]) -> Iterator[None]:
        """Prepare the state to continue with these server ids, in steps. The lost majority may have had later writes."""
        return iter(())

    def release(self) -> Iterator[None]:
        """Free the large tables of a replaced state in steps."""
        return iter(())

    @property
    def large_bytes(self) -> int:
        """Bytes of large data outside of the KV store, by which a server estimates its next snapshot."""
        return 0


def import_state(feature: Feature) -> type[FeatureState]:
    """Return the class `State` of a feature. The first call imports its module."""
    state: type[FeatureState] = import_module(f"{feature.package}.state").State
    return state
