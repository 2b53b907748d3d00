"""All tables of the replicated state, and their conversion to and from a snapshot."""

import copy
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property, partial
from itertools import chain, starmap
from typing import Any, Final, cast

from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.model.feature import Schema
from discovery.model.query_results import QueryResult
from discovery.model.records import AutopilotConfig, Node
from discovery.model.rpc.datacenter_replication import Origin
from discovery.model.snapshot_rows import IndexRow, RestoreRow, ScopeRow, ServiceRow, TopicRow

from .acl import AccessControl
from .catalog.peer_catalogs import PeerTopics, load_peer_topics, peer_topic
from .catalog.reads import CatalogReads
from .catalog.tables import with_status_time
from .catalog.writes import Catalog
from .config_entries import ConfigEntries, find_successor
from .containers.ordered_map import OrderedMap
from .containers.sampling import ROW_OVERHEAD_BYTES, estimate_rows
from .containers.tables import Changes, Steps, Table, Topics, release_dict, with_shared_index
from .containers.utf8_copies import allocate_utf8_copies
from .containers.value_pool import ValuePool
from .coordinate import Coordinates
from .features import CoreTables, FeatureState, Section, import_state, table_section
from .kv import KVStore
from .prepared_queries import PreparedQueries
from .session import Sessions, SessionTable
from .snapshot import InvalidSnapshot, Releasable, Snapshot, SnapshotReader, SortedCopy
from .watches import PREFIX

ALL_KEYS: Final = (PREFIX, "")
"""Topic of all KV keys. A snapshot stores `KVStore.latest_index` as the index of this topic."""
AUTOPILOT: Final = ("autopilot",)
_AUTOPILOT_KEY: Final = "autopilot"
_ORIGIN_KEY: Final = "origin"


class Autopilot:
    """Table with a single row, the configuration of autopilot."""

    def __init__(self, changes: Changes, topics: Topics) -> None:
        self.table: Table[str, AutopilotConfig] = Table(changes)
        self._changes = changes
        self._topics = topics

    @property
    def _existing(self) -> AutopilotConfig | None:
        return self.table.rows.get(_AUTOPILOT_KEY)

    def set(self, config: AutopilotConfig, *, cas: bool) -> bool:
        """Store the configuration. With `cas`, do so only if its modify index matches the stored one, else return False."""
        existing = self._existing
        if cas and (existing is None or existing.modify_index != config.modify_index):
            return False
        index = self._changes.index
        created = existing.create_index if existing is not None else index
        self.table.put(_AUTOPILOT_KEY, replace(config, create_index=created, modify_index=index))
        self._topics.touch(AUTOPILOT)
        return True

    def get(self) -> QueryResult[AutopilotConfig | None]:
        return self._topics.read(self._existing, AUTOPILOT)

    def load(self, rows: Iterable[AutopilotConfig]) -> None:
        for row in rows:
            self.table.load({_AUTOPILOT_KEY: row})


class StoredOrigin:
    """Table with a single row, which identifies the primary datacenter's cluster. See `Origin` and `server/leader/primary.py`."""

    def __init__(self, changes: Changes) -> None:
        self.table: Table[str, Origin] = Table(changes)

    def set(self, origin: Origin) -> None:
        self.table.put(_ORIGIN_KEY, origin)

    def get(self) -> Origin:
        return self.table.rows.get(_ORIGIN_KEY, Origin())


class Database:
    """All tables of the state.

    Each table is a `tables.Table`, except the KV store, whose keys are ordered. `topics` has the index of each topic's last
    change. `reads` combines several tables for the catalog and health endpoints. `features` has the states of the features
    that have been used so far.
    """

    def __init__(self, schema: Schema, changes: Changes) -> None:
        self.schema = schema
        self.used_capabilities: set[str] = set()
        self.topics = Topics(changes)
        sessions = SessionTable(changes)
        self.kv = KVStore(changes, sessions.rows)
        self.queries = PreparedQueries(changes, self.topics, sessions.rows)
        self.sessions = Sessions(changes, self.topics, sessions, (self.kv.release_locks, self.queries.delete_bound_to))
        self.coordinates = Coordinates(changes, self.topics)
        self.catalog = Catalog(changes, self.topics, self.sessions, self.coordinates)
        self.catalog.claims.used_capabilities = self.used_capabilities
        # A reference cycle would keep a replaced database in memory.
        self.sessions.on_destroy.append(partial(Catalog.fail_session_checks, weakref.proxy(self.catalog)))
        self.config_entries = ConfigEntries(changes, self.topics)
        self.autopilot = Autopilot(changes, self.topics)
        self.origin = StoredOrigin(changes)
        self.acl = AccessControl(changes, self.topics)
        self.reads = CatalogReads(self.catalog, self.topics, self.config_entries)
        self.features: dict[type[FeatureState], FeatureState] = {}
        self._core = CoreTables(
            changes, self.topics, self.config_entries, self.used_capabilities, self.kv, self.sessions, self.catalog
        )

    def feature[S: FeatureState](self, kind: type[S]) -> S:
        """Return the state of a feature. The first call creates it."""
        if kind not in self.features:
            self.features[kind] = kind(self._core)
        return cast(S, self.features[kind])

    def find_owner(self, part: type | str) -> FeatureState:
        """Return the state of the feature that declares a type of command or a section. Raises `KeyError` if none does."""
        return self.feature(import_state(self.schema.owners[part]))

    def read_peer(self, name: str) -> CatalogReads:
        """Return the reads of a cluster peer's catalog. Those of an unknown peer are empty, and change with its first import."""
        catalog, no_entries = self._empty_tables
        for state in self.features.values():
            catalog = state.find_catalog(name) or catalog
        return CatalogReads(catalog, PeerTopics(self.topics, name), no_entries)

    @cached_property
    def _empty_tables(self) -> tuple[Catalog, ConfigEntries]:
        changes = Changes()
        topics = Topics(changes)
        sessions = Sessions(changes, topics, SessionTable(changes), ())
        return Catalog(changes, topics, sessions, Coordinates(changes, topics)), ConfigEntries(changes, topics)

    def sections(self) -> dict[str, Section]:
        """Return the tables whose rows a snapshot stores unchanged. The key is the name of the table's snapshot section.

        `capture` adds the other sections, such as the keys, the instances and the tables of features.
        """
        return {
            "nodes": Section(self.catalog.nodes, self.catalog.load_nodes),
            "claims": table_section(self.catalog.claims, lambda row: (row.node, row.service_id)),
            "sessions": table_section(self.sessions.table, lambda row: row.id),
            "coordinates": table_section(self.coordinates.table, lambda row: (fold(row.node), row.segment)),
            "queries": table_section(self.queries.table, lambda row: row.id),
            "autopilot": Section(self.autopilot.table, self.autopilot.load),
            "origin": table_section(self.origin.table, lambda _row: _ORIGIN_KEY),
            **self.acl.sections(),
        }

    def estimate_memory(self) -> dict[str, int]:
        sizes = {name: estimate_rows(section.table.rows) for name, section in self.sections().items()}
        sizes["keys"] = self.kv.size + len(self.kv.rows) * ROW_OVERHEAD_BYTES
        sizes["services"] = estimate_rows(self.catalog.services.rows)
        sizes["checks"] = estimate_rows(self.catalog.checks.rows)
        graveyard = self.kv.graveyard
        names = (graveyard.keys.ordered.rows, graveyard.trees.ordered.rows, self.topics.tombstones)
        sizes["tombstones"] = sum(estimate_rows(each, by_keys=True) for each in names)
        for state in self.features.values():
            sizes |= state.estimate_memory()
        return sizes

    def reap(self, index: int) -> Steps[None]:
        """Remove the tombstones of all deletions up to and including `index`."""
        yield from self.kv.reap(index)
        yield from self.topics.reap(index, find_successor)

    def has_tombstones(self, index: int) -> bool:
        """Return whether `reap(index)` would remove anything."""
        return self.kv.graveyard.has_tombstones(index) or self.topics.has_tombstones(index)

    def copy_small_tables(self, changes: Changes) -> Database:
        """Return a database with no keys and an empty catalog, which shares all other tables with this database.

        The store uses the result while it frees the large tables of this database.
        """
        small = copy.copy(self)
        empty = Database(self.schema, changes)
        small.kv = empty.kv
        small.catalog = empty.catalog
        small.topics = empty.topics
        small.reads = empty.reads
        return small

    def release(self) -> Steps[None]:
        """Free the keys, the catalog and the other large tables of a replaced database, in steps.

        Freeing them at once would block the event loop. Views that were taken before remain valid. Tokens, users and leases are
        not removed, because they are still needed to decide about requests.
        """
        yield from self.catalog.release()
        for ordered in (self.kv.ordered, self.kv.graveyard.keys.ordered, self.kv.graveyard.trees.ordered):
            while ordered.remove_some_under(""):
                yield
        for entries in (self.topics.indexes, self.topics.tombstones, *(own.rows for own in self.topics.peers.rows.values())):
            yield from release_dict(entries)
        for state in list(self.features.values()):
            yield from state.release()

    def capture(self, index: int) -> Snapshot:
        """Return a snapshot of all tables at state index `index`."""
        entries = self.kv.ordered.view()
        key_tombstones = self.kv.graveyard.keys.ordered.view()
        tree_tombstones = self.kv.graveyard.trees.ordered.view()
        topics = SortedCopy(self.topics.indexes, {ALL_KEYS: self.kv.latest_index})
        topic_tombstones = SortedCopy(self.topics.tombstones)
        peers = {name: SortedCopy(own.rows) for name, own in sorted(self.topics.peers.rows.items())}
        node_rows = self.catalog.node_rows.view()
        tables = {name: section.capture() for name, section in self.sections().items()}
        views: list[Releasable] = [entries, key_tombstones, tree_tombstones, node_rows]
        for sections, more_views in (state.capture() for state in self.features.values()):
            tables.update(sections)
            views += more_views
        return Snapshot(
            self.schema,
            index,
            {
                "topics": lambda: chain(
                    starmap(TopicRow, topics.items()),
                    (TopicRow(peer_topic(name, key), index) for name, own in peers.items() for key, index in own.items()),
                ),
                "topic_tombstones": lambda: starmap(TopicRow, topic_tombstones.items()),
                "kv": entries.rows,
                "key_tombstones": lambda: (IndexRow(*item) for item in key_tombstones.items()),
                "tree_tombstones": lambda: (IndexRow(*item) for item in tree_tombstones.items()),
                "services": lambda: (ServiceRow(name, row) for name, rows in node_rows.items() for row in rows.services),
                "checks": lambda: chain.from_iterable(
                    map(with_status_time, rows.checks, rows.status_times) for rows in node_rows.rows()
                ),
                **tables,
            },
            views,
            self.used_capabilities,
        )


class SnapshotLoader:
    """Loader that fills a new database from a snapshot."""

    def __init__(self, schema: Schema, changes: Changes) -> None:
        self.database = Database(schema, changes)
        self.restore: list[RestoreRow] = []
        """Chunks of a restore that was unfinished when the snapshot was taken. Only old snapshots have them."""
        self.scopes: list[ScopeRow] = []
        """Description of the data that a partial snapshot replaces. The list is empty for a full snapshot."""
        self.lock_delays: list[tuple[str, int]] = []
        self._pool = ValuePool()
        # A reference cycle would keep the database in memory. So the functions of the sections are not stored either.
        self._reader = SnapshotReader(schema, partial(SnapshotLoader._load_rows, weakref.proxy(self)))

    @property
    def is_restored(self) -> bool:
        return self._reader.is_restored

    def feed(self, chunk: bytes) -> Iterator[None]:
        """Load the next bytes of the snapshot, which may end anywhere, in steps. Raises `InvalidSnapshot`."""
        yield from self._reader.feed(chunk)

    def finish(self) -> int:
        """Return the state index of the snapshot. Raises `InvalidSnapshot` if the snapshot is incomplete."""
        index = self._reader.finish()
        self.database.used_capabilities.update(self._reader.capabilities)
        self.database.kv.graveyard.finish_load()
        return index

    def _load_rows(self, section: str, rows: list[Any]) -> None:
        try:
            rows = self._prepare_rows(section, rows)
            if load := self._make_section_loaders().get(section):
                load(rows)
            else:
                self._load_feature_rows(section, rows)
        except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
            raise InvalidSnapshot(f"{section}: {error}") from None

    def _prepare_rows(self, section: str, rows: list[Any]) -> list[Any]:
        """Return the rows in a form that uses about as much memory as they did in the store that wrote them."""
        share_fields = self._pool.share_fields
        match section:
            case "topics" | "topic_tombstones":
                rows = [TopicRow(tuple(map(self._pool.share, row.topic)), row.index) for row in rows]
            case "nodes":
                share_fields(rows, "node")
            case "services":
                share_fields((row.service for row in rows), "id", "service", "tags", "meta", "ports", "locality")
            case "checks":
                share_fields(rows, "service_name", "service_tags")
            case "sessions":
                share_fields(rows, "id", "node", "behavior")
                rows = list(map(with_shared_index, rows))
        allocate_utf8_copies(rows)
        return rows

    def _load_feature_rows(self, section: str, rows: list[Any]) -> None:
        self.database.find_owner(section).load(section, rows)

    def _make_section_loaders(self) -> Mapping[str, Callable[[list[Any]], None]]:
        database = self.database
        catalog = database.catalog
        graveyard = database.kv.graveyard
        return {
            "topics": self._load_topics,
            "topic_tombstones": self._load_tombstones,
            "kv": database.kv.load,
            "key_tombstones": lambda rows: graveyard.keys.load((row.name, row.index) for row in rows),
            "tree_tombstones": lambda rows: graveyard.trees.load((row.name, row.index) for row in rows),
            **{name: section.load for name, section in database.sections().items()},
            "nodes": lambda rows: catalog.load_nodes(rows, self._pool.fold),
            "services": lambda rows: catalog.load_services(((row.node, row.service) for row in rows), self._pool.fold),
            "checks": lambda rows: catalog.load_checks(rows, self._pool.fold),
            "restore": self.restore.extend,
            "scope": self.scopes.extend,
            "lock_delays": lambda rows: self.lock_delays.extend((row.name, row.remaining_ns) for row in rows),
        }

    def _load_topics(self, rows: list[TopicRow]) -> None:
        topics = {row.topic: row.index for row in load_peer_topics(self.database.topics, rows, is_tombstone=False)}
        self.database.kv.latest_index = topics.pop(ALL_KEYS, self.database.kv.latest_index)
        self.database.topics.indexes.update(topics)

    def _load_tombstones(self, rows: list[TopicRow]) -> None:
        topics = self.database.topics
        topics.tombstones.update({row.topic: row.index for row in load_peer_topics(topics, rows, is_tombstone=True)})


class SnapshotVerifier(SnapshotLoader):
    """Loader that only checks whether a snapshot is valid. Another thread may run it.

    It keeps no rows, because any table may fill the memory that a server has. A server verifies a snapshot, drops its state,
    and only then loads the snapshot. So this class must reject every snapshot that `SnapshotLoader` would reject.
    """

    def __init__(self, schema: Schema) -> None:
        super().__init__(schema, Changes())
        self._last_names: dict[str, list[str]] = {}
        """Last key that was seen in each section whose rows must be sorted. The next batch of rows must continue after it."""
        self._node_hashes: set[int] = set()

    def release(self) -> Steps[None]:
        """Free the rows that the reference cycles of the catalog and the KV store would keep until a full garbage collection."""
        self.database.kv.owner = None
        yield from self.database.release()
        yield from self.database.sessions.table.release()

    def _make_section_loaders(self) -> Mapping[str, Callable[[list[Any]], None]]:
        return {
            **super()._make_section_loaders(),
            **{name: section.verify for name, section in self.database.sections().items()},
            "nodes": self._record_nodes,
            "topics": lambda _rows: None,
            "topic_tombstones": lambda _rows: None,
            "lock_delays": lambda _rows: None,
            "kv": lambda rows: self._check_order("kv", (row.key for row in rows)),
            "key_tombstones": lambda rows: self._check_order("key_tombstones", (row.name for row in rows)),
            "tree_tombstones": lambda rows: self._check_order("tree_tombstones", (row.name for row in rows)),
            "services": self._check_nodes,
            "checks": self._check_nodes,
        }

    def _prepare_rows(self, section: str, rows: list[Any]) -> list[Any]:
        return rows

    def _load_feature_rows(self, section: str, rows: list[Any]) -> None:
        self.database.find_owner(section).verify(section, rows)

    def _check_order(self, section: str, added: Iterable[str]) -> None:
        names = [*self._last_names.get(section, ()), *added]
        OrderedMap[None]().load((name, None) for name in names)
        self._last_names[section] = names[-1:]

    def _record_nodes(self, nodes: list[Node]) -> None:
        self._node_hashes.update(hash(fold(node.node)) for node in nodes)

    def _check_nodes(self, rows: list[Any]) -> None:
        for row in rows:
            if hash(fold(row.node)) not in self._node_hashes:
                raise ValueError(f'node "{row.node}" is missing')
