"""All tables of the replicated state, and their conversion to and from a snapshot."""

import copy
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property, partial
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

from discovery.features.agent_commands.state import AgentCommands
from discovery.features.etcd.schema import ETCD
from discovery.features.mesh.state.connect_ca import ConnectCa
from discovery.features.mesh.state.intentions import Intentions
from discovery.features.mesh.state.replication_source import ReplicationSource
from discovery.features.mesh.state.service_intentions import ServiceIntentions

from .acl import AccessControl
from .autopilot import Autopilot
from .catalog import Catalog
from .catalog_reads import CatalogReads
from .catalog_tables import with_status_time
from .config_entries import ConfigEntries
from .coordinate import Coordinates
from .kv import KVStore
from .ordered_map import OrderedMap
from .prepared_queries import PreparedQueries
from .session import Sessions, SessionTable
from .snapshot import (
    IndexRow,
    InvalidSnapshot,
    Releasable,
    RestoreRow,
    Rows,
    ScopeRow,
    ServiceRow,
    Snapshot,
    SnapshotReader,
    TopicRow,
    iterate_sorted,
)
from .tables import Changes, Steps, Topics, release_dict
from .watches import PREFIX

if TYPE_CHECKING:
    from discovery.features.etcd.state.snapshot import Loader
    from discovery.features.etcd.state.store import EtcdStore

ALL_KEYS: Final = (PREFIX, "")
"""Topic that stores `KVStore.latest_index` in a snapshot."""


class Database:
    """All tables of the state.

    Each table is a `tables.Table`, except the KV store, whose keys are ordered. `topics` has the index of each topic's last
    change. `reads` combines several tables for the catalog and health endpoints.
    """

    def __init__(self, changes: Changes) -> None:
        self.used_features: set[str] = set()
        self.topics = Topics(changes)
        sessions = SessionTable(changes)
        self.kv = KVStore(changes, sessions.rows)
        self.queries = PreparedQueries(changes, self.topics, sessions.rows)
        self.sessions = Sessions(changes, self.topics, sessions, (self.kv.release_locks, self.queries.delete_bound_to))
        self.coordinates = Coordinates(changes, self.topics)
        self.catalog = Catalog(changes, self.topics, self.sessions, self.coordinates)
        # A reference cycle would keep a replaced database in memory.
        self.sessions.on_destroy.append(partial(Catalog.fail_session_checks, weakref.proxy(self.catalog)))
        self.config_entries = ConfigEntries(changes, self.topics)
        self.intentions = Intentions(changes, self.topics, self.config_entries)
        self.service_intentions = ServiceIntentions(self.topics, self.config_entries, self.intentions)
        self.replication_source = ReplicationSource(changes)
        self.autopilot = Autopilot(changes, self.topics)
        self.acl = AccessControl(changes, self.topics)
        self.connect_ca = ConnectCa(changes, self.topics)
        self.agent_commands = AgentCommands(changes)
        self.reads = CatalogReads(self.catalog, self.topics, self.config_entries)
        self.etcd: EtcdStore | None = None
        """Data of the etcd API. Its package is imported only when there is such data."""

    def create_etcd(self) -> "EtcdStore":
        from discovery.features.etcd.state.store import EtcdStore

        self.etcd = EtcdStore()
        self.used_features.add(ETCD.name)
        return self.etcd

    def reap(self, index: int) -> Steps[None]:
        """Remove the tombstones of all deletions up to and including `index`."""
        yield from self.kv.reap(index)
        yield from self.topics.reap(index)

    def has_tombstones(self, index: int) -> bool:
        """Return whether `reap(index)` would remove anything."""
        return self.kv.graveyard.has_tombstones(index) or self.topics.has_tombstones(index)

    def copy_small_tables(self, changes: Changes) -> "Database":
        """Return a database without keys and catalog that shares all other tables, to stand in while this one is released."""
        small, empty = copy.copy(self), Database(changes)
        small.kv, small.catalog, small.topics, small.reads = empty.kv, empty.catalog, empty.topics, empty.reads
        return small

    def release(self) -> Steps[None]:
        """Remove the keys, the catalog and etcd's keys from a replaced database. To free a million objects at once takes long.

        Views that were taken before remain valid. Tokens, users and leases remain, so that requests are still decided by them.
        """
        yield from self.catalog.node_rows.release()
        # A read that still builds summaries skips the services that are missing here.
        yield from release_dict(self.catalog.services.tag_counts)
        for ordered in (self.kv.ordered, self.kv.graveyard.keys.ordered, self.kv.graveyard.trees.ordered):
            while ordered.remove_some_under(""):
                yield
        for table in (self.catalog.services, self.catalog.checks, self.catalog.status_times, self.catalog.nodes):
            yield from table.release()
        yield from self.catalog.summaries.release()
        for entries in (self.catalog.health_cache, self.topics.indexes, self.topics.tombstones):
            yield from release_dict(entries)
        if self.etcd is not None:
            yield from self.etcd.keyspace.release()

    def capture(self, index: int) -> Snapshot:
        """Return a snapshot of all tables at state index `index`."""
        entries = self.kv.ordered.view()
        key_tombstones, tree_tombstones = self.kv.graveyard.keys.ordered.view(), self.kv.graveyard.trees.ordered.view()
        topics, topic_tombstones = self.topics.indexes.copy(), self.topics.tombstones.copy()
        topics[ALL_KEYS] = self.kv.latest_index
        node_rows = self.catalog.node_rows.view()
        tables: dict[str, dict[Any, Any]] = {
            "nodes": dict(self.catalog.nodes.rows),
            "sessions": dict(self.sessions.table.rows),
            "coordinates": dict(self.coordinates.table.rows),
            "queries": dict(self.queries.table.rows),
            "config_entries": dict(self.config_entries.table.rows),
            "intentions": dict(self.intentions.table.rows),
            "agent_commands": dict(self.agent_commands.table.rows),
            "replication_source": dict(self.replication_source.table.rows),
            "autopilot": dict(self.autopilot.table.rows),
            **{name: dict(table.rows) for name, table in self.acl.tables().items()},
            **{name: dict(table.rows) for name, table in self.connect_ca.tables().items()},
        }
        etcd_sections, etcd_views = self._capture_etcd()
        return Snapshot(
            index,
            {
                "topics": lambda: (TopicRow(topic, topics[topic]) for topic in iterate_sorted(topics)),
                "topic_tombstones": lambda: (
                    TopicRow(topic, topic_tombstones[topic]) for topic in iterate_sorted(topic_tombstones)
                ),
                "kv": entries.rows,
                "key_tombstones": lambda: (IndexRow(*item) for item in key_tombstones.items()),
                "tree_tombstones": lambda: (IndexRow(*item) for item in tree_tombstones.items()),
                "services": lambda: (ServiceRow(name, row) for name, rows in node_rows.items() for row in rows.services),
                "checks": lambda: chain.from_iterable(
                    map(with_status_time, rows.checks, rows.status_times) for rows in node_rows.rows()
                ),
                "restore": tuple,
                "scope": tuple,
                **etcd_sections,
                **{name: _sorted_rows(rows) for name, rows in tables.items()},
            },
            views=(entries, key_tombstones, tree_tombstones, node_rows, *etcd_views),
            features=self.used_features,
        )

    def _capture_etcd(self) -> tuple[Mapping[str, Rows], list[Releasable]]:
        if self.etcd is None:
            return dict.fromkeys(ETCD.sections, tuple), []
        from discovery.features.etcd.state.snapshot import capture

        captured = capture(self.etcd)
        return captured.sections, [captured.history]


def _sorted_rows(rows: dict[Any, Any]) -> Any:
    return lambda: (rows[key] for key in iterate_sorted(rows))


class SnapshotLoader:
    """Loader that fills a new database from a snapshot."""

    def __init__(self, changes: Changes) -> None:
        self.database = Database(changes)
        self.restore: list[RestoreRow] = []
        """Chunks of a restore that was unfinished when release 0.2.0 took the snapshot."""
        self.scopes: list[ScopeRow] = []
        """Rows that a partial snapshot replaces. Empty for a whole snapshot."""
        self._reader = SnapshotReader(self._load_rows)
        self._section_loaders: Final = self._make_section_loaders()

    def feed(self, chunk: bytes) -> Iterator[None]:
        """Load the next bytes of the snapshot, which may end anywhere, in steps. Raises `InvalidSnapshot`."""
        return self._reader.feed(chunk)

    def finish(self) -> int:
        """Return the state index of the snapshot. Raises `InvalidSnapshot` if the snapshot is incomplete."""
        index = self._reader.finish()
        self.database.used_features.update(self._reader.features)
        self.database.kv.graveyard.finish_load()
        return index

    def _load_rows(self, section: str, rows: list[Any]) -> None:
        try:
            self._section_loaders[section](rows)
        except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
            raise InvalidSnapshot(f"{section}: {error}") from None

    def _make_section_loaders(self) -> Mapping[str, Callable[[list[Any]], None]]:
        database = self.database
        catalog, graveyard = database.catalog, database.kv.graveyard
        return {
            "topics": self._load_topics,
            "topic_tombstones": lambda rows: database.topics.tombstones.update({row.topic: row.index for row in rows}),
            "kv": database.kv.load,
            "key_tombstones": lambda rows: graveyard.keys.load((row.name, row.index) for row in rows),
            "tree_tombstones": lambda rows: graveyard.trees.load((row.name, row.index) for row in rows),
            "nodes": catalog.load_nodes,
            "services": lambda rows: catalog.load_services((row.node, row.service) for row in rows),
            "checks": catalog.load_checks,
            "sessions": lambda rows: database.sessions.table.load({row.id: row for row in rows}),
            "coordinates": database.coordinates.load,
            "queries": database.queries.load,
            "config_entries": database.config_entries.load,
            "intentions": database.intentions.load,
            "agent_commands": database.agent_commands.load,
            "replication_source": database.replication_source.load,
            "autopilot": database.autopilot.load,
            **database.acl.loaders(),
            **database.connect_ca.loaders(),
            "restore": self.restore.extend,
            "scope": self.scopes.extend,
            "etcd": lambda rows: self._etcd_loader.load_rows(rows),
            "etcd_versions": lambda rows: self._etcd_loader.load_versions(rows),
        }

    @cached_property
    def _etcd_loader(self) -> "Loader":
        from discovery.features.etcd.state.snapshot import Loader

        return Loader(self.database.create_etcd())

    def _load_topics(self, rows: list[TopicRow]) -> None:
        topics = {row.topic: row.index for row in rows}
        self.database.kv.latest_index = topics.pop(ALL_KEYS, self.database.kv.latest_index)
        self.database.topics.indexes.update(topics)


class SnapshotVerifier(SnapshotLoader):
    """Loader that accepts the same snapshots, but does not store keys, instances and checks. Another thread may run it.

    A server verifies a snapshot, drops its state, and only then loads the snapshot. So each rule by which the loader of one of
    these sections refuses rows must also be applied here.
    """

    def __init__(self) -> None:
        super().__init__(Changes())
        self._last_names: dict[str, list[str]] = {}
        """Name of the last row of each ordered section."""

    def _make_section_loaders(self) -> Mapping[str, Callable[[list[Any]], None]]:
        return {
            **super()._make_section_loaders(),
            "topics": lambda _rows: None,
            "topic_tombstones": lambda _rows: None,
            "kv": lambda rows: self._check_order("kv", (row.key for row in rows)),
            "key_tombstones": lambda rows: self._check_order("key_tombstones", (row.name for row in rows)),
            "tree_tombstones": lambda rows: self._check_order("tree_tombstones", (row.name for row in rows)),
            "services": self._check_nodes,
            "checks": self._check_nodes,
            "etcd_versions": lambda rows: self._etcd_loader.check_versions(rows),
        }

    def _check_order(self, section: str, added: Iterable[str]) -> None:
        names = [*self._last_names.get(section, ()), *added]
        OrderedMap[None]().load((name, None) for name in names)
        self._last_names[section] = names[-1:]

    def _check_nodes(self, rows: list[Any]) -> None:
        for row in rows:
            self.database.catalog.require_node(row.node)
