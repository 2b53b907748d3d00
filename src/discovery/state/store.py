"""The state store: the replicated data of a datacenter, which depends only on the commands in the log.

Each server has its own store. All stores must hold the same data after the same log, and a client must never see half of a
command. But Raft shares the event loop with the store, and one command may delete a million keys.

Terms:

- A *block* is the list of commands in one Raft entry.
- The *state index* counts commands. Clients see it as `X-Consul-Index` and `ModifyIndex`.
- The *journal* lists the old rows that the current command has replaced, so that the command can be undone.
- A *topic* names a part of the state, such as one service. A read returns its value, the state index of the last change to that
  value, and its topics. A *watch* on these topics fires when one of them changes.

The rule: only the log changes the store. Each command gets the next state index, even if it fails or changes nothing. A command
is atomic: if it fails, it changes nothing, and its result is the error. Long commands pause so that Raft can run, but the caller
must not read the store until the whole block is applied. Watches fire once, after the block.

For example, the state index is 10, and a block has three commands:

1. A write of the key `a` gets index 11.
2. A transaction gets index 12. It writes the key `b`, and then one of its conditions fails. The store undoes the write of `b`
   from the journal, and the result of the transaction has the error.
3. A registration of the service `web` gets index 13.
4. The block has ended, so the watches on `a` and `web` fire. A watch on `b` does not.

It is not enough to let the leader check each command before it writes the log. Earlier commands may not be applied yet, so two
check-and-set writes with the same index would both pass. The store therefore decides what depends on the order of the log.
Rules about what users may write are not its task: the leader checks them, so that they can change between releases.

The store is not thread-safe, except where a method says so. Where to find what:

- `database.py` creates all tables. `containers/tables.py` has rows, secondary indexes and undo, and `containers/ordered_map.py`
  the ordered KV keys.
- `catalog_state.py` has the parts that may be read during a block that changes only keys.
- `watches.py` notifies readers of changes. `change_feed.py` has the latest changes in order.
- `snapshot.py` defines the format of a snapshot. `database.py` fills a snapshot from the tables, and loads one.
- `features.py` has the base class for the state of a feature, which `StateStore.feature` returns.
- Most other modules have one resource each, such as `kv.py`, `session.py` and `catalog/writes.py`.
"""

from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from types import GeneratorType
from typing import Any, Final, cast

import msgspec

from discovery.base.errors import RequestFailed
from discovery.model import commands as c
from discovery.model.feature import Schema
from discovery.model.mesh.peers import MeshPeer
from discovery.model.query_results import QueryResult, Topic
from discovery.model.rpc.requests import (
    ChangesRequest,
    RegisterManyResponse,
    RegisterRequest,
    TxnError,
    TxnOp,
    get_followed_prefix,
    selects_keys,
)
from discovery.model.snapshot_rows import RestoreRow, ScopeRow

from .catalog.peer_catalogs import TRUST_BUNDLES
from .catalog.writes import CHECKS, NODES, SERVICES, Catalog
from .catalog_state import LONG_LIST, CatalogState
from .change_feed import BATCH_SIZE, OBJECTS, ChangeBatch, ChangeFeed, Restore, to_change, watched_topics
from .containers.tables import START, Changes, Steps, Table
from .containers.utf8_copies import allocate_utf8_copies
from .database import ALL_KEYS, Database, SnapshotLoader, SnapshotVerifier
from .features import FeatureState, import_state
from .kv_tombstones import MAX_OUTDATED_BYTES
from .snapshot import InvalidSnapshot, Snapshot, limit_frames, split_snapshots
from .txn import Txn, apply_txn
from .watches import Watches

Result = object
"""Result of a command: the value that its handler returns, or the `RequestFailed` that the handler raises."""

ReadChunk = Callable[[], bytes]

_KV_STEP_MASK: Final = 0x7F
"""Bit mask that lets a block pause after every 128th state index, while it applies commands without a journal.

Such commands are fast. After each other command, the block may always pause.
"""
_MAX_COMPRESSED_ROW_BYTES: Final = 128 << 20
_MAX_CHECKS: Final = 100
"""Maximum number of checks in a registration that is compared with the catalog, which cannot pause."""
_NO_TOPICS: Final = ()
_DELETIONS: Final = frozenset((c.AclDelete, c.Deregister, c.ReapTombstones, c.SessionChange))
"""Commands that can delete any number of rows, and that are never rejected after their first change."""
_LONG_JOURNAL: Final = 2 * LONG_LIST
_WITHOUT_OBJECTS: Final = frozenset({c.Register, c.RegisterMany, c.Deregister, c.Txn, c.CoordinateBatch})
"""Frequent commands that change no named objects, unless they end a session.

After one of these commands, the change feed need not search the journal for changes to such objects.
"""


def restore_scope(target: Database, source: Database, scope: ScopeRow, index: int) -> Steps[None]:
    """Replace the rows of `target` that `scope` names by the rows of `source`.

    `source` is a partial snapshot with the last changes of a Consul cluster that is being migrated. Its rows keep their indexes.
    `index` is the state index of the current command, and reads of lists return it afterwards. This function cannot fail, so it
    sets rows with `revert`, which bypasses the journal.
    """
    for key in scope.keys:
        entry = source.kv.rows.get(key)
        if entry != target.kv.rows.get(key):
            target.kv.revert(key, entry)
        yield
    for node in scope.nodes:
        yield from _replace_node(target.catalog, source.catalog, node)
    yield from _replace_table(target.sessions.table, source.sessions.table)
    yield from _replace_table(target.queries.table, source.queries.table)
    yield from _replace_table(target.coordinates.table, source.coordinates.table)
    yield from target.catalog.review_claims()
    target.catalog.health_cache.clear()
    target.topics.touch(START)
    target.kv.graveyard.trees.put("")
    target.kv.revert(None, index)


def _replace_node(target: Catalog, source: Catalog, name: str) -> Steps[None]:
    for key in list(target.checks.by_node[name]):
        target.status_times.revert(key, None)
        target.checks.revert(key, None)
        yield
    for key in list(target.services.by_node[name]):
        target.services.revert(key, None)
        yield
    if target.nodes.rows.get(name) != source.nodes.rows.get(name):
        target.nodes.revert(name, source.nodes.rows.get(name))
    for key in source.services.by_node[name]:
        target.services.revert(key, source.services.rows[key])
        yield
    for key in source.checks.by_node[name]:
        target.checks.revert(key, source.checks.rows[key])
        yield


def _replace_table(target: Table[Any, Any], source: Table[Any, Any]) -> Steps[None]:
    for key in [*target.rows, *source.rows]:
        if target.rows.get(key) != source.rows.get(key):
            target.revert(key, source.rows.get(key))
        yield


class StateLost(Exception):
    """Error for a store that has dropped its old state and then failed to load the new one. Do not use the store again."""


class Usage(msgspec.Struct, frozen=True):
    """Numbers of rows, for metrics and the usage endpoint."""

    nodes: int
    services: int
    """Number of distinct service names."""
    instances: int
    keys: int
    large_bytes: int = 0
    """Total size of all KV keys and values, plus the large data that features report."""


class StateStore(CatalogState):
    """All replicated data, with its watches and snapshots.

    Read the tables through attributes such as `kv`, `sessions`, `catalog_reads` and `acl`, and write only through `apply`. Do not
    store a reference to a table or to one of its methods, because a restore replaces the tables.
    """

    def __init__(self, schema: Schema, prepare: Callable[[Database], object] | None = None) -> None:
        """Create an empty store. `prepare` is called with its tables, and again whenever a snapshot replaces them."""
        self.feed = ChangeFeed(0)
        super().__init__(Watches(), self.feed)
        self.catalog_state = CatalogState(self.watches, self.feed)
        self.schema = schema
        self._prepare = prepare
        self.drops = 0
        """Number of times that the state was dropped to load a snapshot.

        A long read checks this number and gives up if it has changed, because its view would keep the old state in memory.
        """
        self._changes = Changes()
        self.tracked_results: dict[int, list[Any]] = {}
        """Lists that collect the results of commands without a journal. The key is the command's `tracker_id`.

        The lists exist only on this server, and are not replicated.
        """
        self.keep_chunk: Callable[[bytes], ReadChunk] = _keep_in_memory
        """Hook that receives each chunk of a restore, and returns a function that yields the chunk again later.

        The default holds the chunk in memory. A server's hook reads it from the Raft log again.
        """
        self.read_ahead: Callable[[Iterator[bytes]], Iterator[bytes]] = iter
        """Hook that wraps the iterator over the chunks of a restore, when they are loaded after their verification.

        A server's hook reads the chunks in a thread, and may yield empty chunks in between.
        """
        self.is_restored = False
        """Whether the cluster has applied a full restore. Raft snapshots record it, and backups do not."""
        self.garbage: list[Iterator[None]] = []
        """Steps that free the tables that commands have dropped. The caller of `apply_in_steps` runs them, while reads go on."""
        self._restore: _PendingRestore | None = None
        self._set_database(Database(schema, self._changes))

    def _set_database(self, database: Database) -> None:
        if self._prepare is not None:
            self._prepare(database)
        super()._set_database(database)
        self.catalog_state._set_database(database)
        self.kv = database.kv
        self.sessions = database.sessions
        self.origin = database.origin
        self.queries = database.queries
        self.autopilot = database.autopilot
        self._apply_kv = database.kv.apply
        self.used_capabilities = database.used_capabilities
        """Names of the capabilities that a server must know to read this state."""
        self._handlers: dict[type, Callable[[Any], object]] = {}
        """Handler for each type of command that has been applied to the current database."""
        self._core_handlers: list[c.Handler] = [
            c.Register.handled_by(lambda command: database.catalog.register(command.request)),
            c.Skipped.handled_by(lambda _command: None),
            c.UseNewRules.handled_by(lambda _command: None),
            c.UseExclusiveNames.handled_by(lambda _command: database.catalog.review_claims()),
            c.RegisterMany.handled_by(self._register_many),
            c.Deregister.handled_by(lambda command: database.catalog.deregister(command.request)),
            c.SessionChange.handled_by(lambda command: database.sessions.apply(command.request, database.catalog)),
            c.Txn.handled_by(lambda command: apply_txn(database.kv, database.catalog, self._changes, command.request)),
            c.PreparedQueryChange.handled_by(lambda command: database.queries.apply(command.request)),
            c.SplitQueryChange.handled_by(lambda command: database.queries.apply(command.request)),
            c.CoordinateBatch.handled_by(
                lambda command: database.coordinates.update(command.updates, database.catalog.nodes.rows)
            ),
            c.AutopilotChange.handled_by(lambda command: database.autopilot.set(command.config, cas=command.cas)),
            c.ReapTombstones.handled_by(self._reap),
            c.RestoreChunk.handled_by(self._apply_restore),
            c.AclSet.handled_by(database.acl.set),
            c.AclDelete.handled_by(database.acl.delete),
            c.AclBootstrap.handled_by(database.acl.create_first_token),
            c.OriginChange.handled_by(lambda command: database.origin.set(command.origin)),
        ]

    def feature[S: FeatureState](self, kind: type[S]) -> S:
        """Return the state of a feature by its class `State`. Do not keep the object: a restore replaces it."""
        return self._database.feature(kind)

    def find_owner(self, command: type) -> FeatureState:
        """Return the state of the feature that declares a type of command."""
        return self._database.find_owner(command)

    # --- Writes -------------------------------------------------------------------------------------------------------

    def apply(self, commands: Sequence[c.Command[object]]) -> list[Result]:
        """Execute a block of commands and return their results.

        A command that is rejected has a `RequestFailed` as its result. If this method itself raises an exception, do not apply
        further commands, because the state may differ from that of the other servers. The state is then the one before the
        command that raised, unless that was a large deletion.
        """
        results: list[Result] = []
        for _ in self.apply_in_steps(commands, results):
            pass
        while self.garbage:
            _run_all(self.garbage.pop())
        return [result.to_response() if isinstance(result, c.TxnOutcome) else result for result in results]

    def apply_in_steps(self, commands: Sequence[c.Command[object]], results: list[Result]) -> Iterator[None]:
        """Execute a block like `apply`, append the results to `results`, and yield so that the caller can pause.

        The result of a transaction is a `TxnOutcome`. Raises what `apply` raises, such as `StateLost`.

        The caller must not read from the store until the iterator has ended, because a command may be half executed.
        """
        changes = self._changes
        feed = self.feed
        keys_in_feed = 0
        for command in commands:
            self.index += 1
            if type(command) is not c.KV or not command.key.isascii():
                allocate_utf8_copies(command)
            try:
                if type(command) is c.KV:
                    changes.index = self.index
                    changes.recording = False
                    changes.author = command.author
                    success = self._apply_kv(command)
                    results.append(success if type(success) is bool else (yield from self._free_meanwhile(success)))
                    if self.index & _KV_STEP_MASK == 0:
                        yield
                elif type(command) in self.schema.without_journal:
                    changes.index = self.index
                    changes.recording = False
                    changes.author = None
                    result = (self._handlers.get(type(command)) or self._add_handler(type(command)))(command)
                    results.append((yield from result) if type(result) is GeneratorType else result)
                    if self.tracked_results and (tracker := getattr(command, "tracker_id", 0)) in self.tracked_results:
                        self.tracked_results[tracker].append(results[-1])
                    if self.index & _KV_STEP_MASK == 0:
                        yield
                else:
                    keys_in_feed = self._add_keys_to_feed(keys_in_feed)
                    changes.begin(self.index)
                    session_count = len(self.sessions.table.rows)
                    changes.time = getattr(command, "time", "")
                    changes.author = getattr(command, "author", None)
                    result = (self._handlers.get(type(command)) or self._add_handler(type(command)))(command)
                    if isinstance(result, Generator):
                        result = yield from (self._free_meanwhile(result) if type(command) in _DELETIONS else result)
                    if changes.failed_checks:
                        yield from self._free_meanwhile(self.catalog.destroy_ended_sessions())
                    if changes.changed_nodes:
                        yield from self.catalog.touch_changed_nodes()
                    if changes.changed_claims:
                        yield from self.catalog.settle_claims()
                    results.append(result)
                    # A command may raise its own index.
                    self.index = max(self.index, changes.index)
                    if (yield from feed.add_rows(self.index, changes.time, changes.journal, self.catalog, changes.author)):
                        changes.topics.append(OBJECTS)
                    has_objects = type(command) not in _WITHOUT_OBJECTS or len(self.sessions.table.rows) != session_count
                    if has_objects and (yield from feed.add_objects(self.index, changes.journal, changes.author)):
                        changes.topics.append(OBJECTS)
                    if len(changes.journal) > LONG_LIST:
                        yield from changes.release_journal()
                    # The journal holds the deleted rows, and the next command may not come for a long time.
                    changes.journal.clear()
                    if changes.garbage:
                        self.garbage += changes.garbage
                        changes.garbage.clear()
                    yield
            except RequestFailed as error:
                if changes.recording:
                    yield from changes.undo_in_steps()
                results.append(error)
            except Exception:
                if changes.recording:
                    changes.undo()
                self.index -= 1
                self._add_keys_to_feed(keys_in_feed)
                yield from self._fire_watches()
                raise
        self._add_keys_to_feed(keys_in_feed)
        yield from self._fire_watches()

    def _free_meanwhile[T](self, deletion: Steps[T]) -> Steps[T]:
        """Run steps that cannot be rejected any more. If they delete many rows, give up the undo, and free the rows meanwhile.

        Otherwise a deletion could need more memory than its rows did, on a server that is already short of it.
        """
        changes = self._changes
        # The feed needs all changes of the catalog at once.
        catalog_tables = (self.catalog.nodes, self.catalog.services, self.catalog.checks)
        kept = 0
        while True:
            try:
                next(deletion)
            except StopIteration as end:
                return cast(T, end.value)
            yield
            if len(changes.journal) > kept + _LONG_JOURNAL:
                changes.recording = False
                # The last entry shows the command that it has changed something.
                entries = changes.journal[kept:-1]
                if (yield from self.feed.add_objects(self.index, entries, changes.author)):
                    changes.topics.append(OBJECTS)
                changes.journal[kept:-1] = [entry for entry in entries if entry[0] in catalog_tables]
                kept = len(changes.journal) - 1
            if len(changes.versions) > LONG_LIST and not changes.recording:
                yield from self.feed.versions.add(changes.versions)

    def recover(self, survivors: Collection[str]) -> Iterator[None]:
        """Let each feature adapt its state after a recovery from quorum loss, in steps. The state index does not rise.

        `survivors` has the ids of the servers that remain.
        """
        for state in list(self._database.features.values()):
            yield from state.recover(survivors)

    def _add_handler(self, kind: type) -> Callable[[Any], object]:
        """Look up and cache the handler for a type of command, when the first such command is applied.

        If the command belongs to a capability that is not disposable, also record that the state now depends on that capability.
        """
        if (capability := self.schema.capability_of.get(kind)) and not capability.disposable:
            self.used_capabilities.add(capability.name)
        self._handlers[kind] = dict(self._core_handlers).get(kind) or dict(self._database.find_owner(kind).handlers())[kind]
        return self._handlers[kind]

    def _fire_watches(self) -> Iterator[None]:
        """Notify the blocking queries that wait for the changes of this block."""
        self.catalog_state.index = self.index
        changes = self._changes
        topics = changes.topics
        changes.topics = []
        keys = changes.keys
        changes.keys = []
        changes.key_indexes = []
        if keys:
            yield from self.feed.versions.add(changes.versions)
            if self.kv.graveyard.keys.outdated_bytes > MAX_OUTDATED_BYTES:
                yield from self.kv.graveyard.keys.compact()
        yield from self.watches.fire(topics, keys)
        while changes.transferred_trees:
            index, prefix = changes.transferred_trees.pop(0)
            self.feed.add_transfer(index, prefix)
            yield from self.watches.fire_tree(prefix)
        while len(keys) > LONG_LIST:
            # To free a million texts at once takes long.
            del keys[-LONG_LIST:]
            yield

    def _reap(self, command: c.ReapTombstones) -> Steps[None]:
        self.feed.reap(command.index)
        return self._database.reap(command.index)

    def _add_keys_to_feed(self, start: int) -> int:
        """Add the changed keys of this block to the change feed, from position `start` on. Return the next position."""
        keys = self._changes.keys
        if len(keys) > start:
            self.feed.add_keys(self._changes.key_indexes, keys, start)
        return len(keys)

    def _register_many(self, command: c.RegisterMany) -> Steps[RegisterManyResponse]:
        """Try all registrations, so that the response has all errors. If one fails, undo them all."""
        errors: list[TxnError] = []
        for number, request in enumerate(command.requests):
            try:
                registration = c.decode_registration(request)
                allocate_utf8_copies(registration)
                yield from self.catalog.register(registration)
                yield from self.catalog.destroy_ended_sessions()
            except RequestFailed as error:
                errors.append(TxnError(op_index=number, what=error.text))
            yield
        if errors:
            yield from self._changes.undo_in_steps()
            return RegisterManyResponse(errors=errors)
        return RegisterManyResponse(changed=len(command.requests))

    def changes(self, request: ChangesRequest) -> QueryResult[ChangeBatch]:
        """Return the changes after `request.min_query_index`. If that index is 0, return only the current index.

        If the feed no longer has all these changes, the result has a higher index than the request, so that a blocking query
        returns at once. Raises `Moved` if another Raft group serves the requested keys.
        """
        min_index = request.min_query_index
        prefix = request.key_prefix
        if get_followed_prefix(request) and not request.max_index:
            self.kv.find_excluded(prefix, can_move=True)
        if min_index > self.index or (min_index and selects_keys(request) and self.feed.has_transfer_after(min_index, prefix)):
            return QueryResult(min_index + 1, ChangeBatch([], self.index, complete=False), _NO_TOPICS)
        found, complete = self.feed.changes_after(min_index, request) if min_index else ([], True)
        if not complete and not found:
            return QueryResult(min_index + 1, ChangeBatch([], self.index, complete=False), _NO_TOPICS)
        last_index = found[-1].index if found else min_index or self.index
        changes = [to_change(record, self.kv, self.catalog) for record in found]
        # Without this advance, enough changes that do not match would end in a reset.
        has_more = len(found) >= BATCH_SIZE if request.max_index else bool(found)
        batch = ChangeBatch(changes, last_index if has_more else self.index, complete=complete)
        return QueryResult(last_index, batch, watched_topics(request))

    def read_last_change(self, *, with_keys: bool) -> QueryResult[None]:
        """Return the state index of the last restore or change to the catalog. With `with_keys`, KV writes count too."""
        topics = (NODES, SERVICES, CHECKS)
        index = max(self.feed.started_at, self._database.topics.latest_index(*topics))
        if with_keys:
            return QueryResult(max(index, self.kv.latest_index), None, (*topics, ALL_KEYS))
        return QueryResult(index, None, topics)

    def is_unchanged(self, topics: Iterable[Topic], index: int) -> bool:
        """Return whether all `topics` exist, and none of them has changed after the state index `index`."""
        indexes = self._database.topics.indexes
        return self.feed.started_at <= index and all(0 < indexes.get(topic, 0) <= index for topic in topics)

    def try_change(self, change: Callable[[], object]) -> None:
        """Test a change: call `change` as if it were the next command, and then undo its writes.

        Errors of `change` reach the caller. Do not call this method while a block is being applied.
        """
        self._changes.begin(self.index + 1)
        try:
            change()
        finally:
            self._changes.undo()

    def is_registered(self, request: RegisterRequest) -> bool:
        """Return whether `request` would change nothing, so that it need not be written to the log."""
        if not self._has_known_names(request):
            return False
        changes = self._changes
        changes.begin(self.index + 1)
        try:
            # The first change decides. The rest may be long, such as the removal of a renamed node.
            with closing(self.catalog.register(request)) as steps:
                return not (any(changes.journal for _ in steps) or changes.journal or changes.failed_checks)
        except RequestFailed:
            return False
        finally:
            changes.undo()

    def _has_known_names(self, request: RegisterRequest) -> bool:
        """Return whether the node, service and checks of `request` all exist, and there are at most `_MAX_CHECKS` checks.

        If not, `is_registered` returns False without a trial registration.
        """
        catalog = self.catalog
        node = request.node
        service = request.service
        if catalog.find_node(node) is None or len(request.checks or ()) > _MAX_CHECKS:
            return False
        if service is not None and catalog.find_service(node, service.id or service.service) is None:
            return False
        return all(catalog.find_check(node, check.check_id) is not None for check in request.checks or ())

    def take_released_locks(self) -> list[tuple[str, int]]:
        """Return the keys that ended sessions have unlocked since the last call, each with its lock-delay in nanoseconds.

        They include the delays of a snapshot that was loaded since then.
        """
        released = self._changes.released_locks
        self._changes.released_locks = []
        return released

    # --- Reads --------------------------------------------------------------------------------------------------------

    def list_mesh_peers(self, *, with_exports: bool) -> QueryResult[list[MeshPeer]]:
        """Return the cluster peers that have sent their roots. With `with_exports`, each has the mesh services that it gets."""
        results = (state.list_mesh_peers(with_exports=with_exports) for state in self._database.features.values())
        return next(filter(None, results), None) or self._database.topics.read([], TRUST_BUNDLES)

    def list_imported_names(self) -> dict[str, list[str]]:
        """Return the services that each cluster peer exports to us."""
        return {peer: names for state in self._database.features.values() for peer, names in state.list_imported_names().items()}

    def kv_is_large(self, prefix: str) -> bool:
        """Return whether `kv.list_under` and `kv.keys` would block the event loop for long. If so, read them in chunks."""
        return self.kv.ordered.is_large(prefix, LONG_LIST)

    def usage(self) -> Usage:
        services = self.catalog.services
        sizes = [self.kv.size, *(state.large_bytes for state in self._database.features.values())]
        return Usage(len(self.catalog.nodes.rows), len(services.tag_counts), len(services.rows), len(self.kv.rows), sum(sizes))

    def estimate_memory(self) -> dict[str, int]:
        """Return the approximate bytes of each kind of data, by names for operators."""
        return self._database.estimate_memory()

    def has_tombstones(self, index: int) -> bool:
        """Return whether the command `ReapTombstones(index)` would remove anything."""
        return self._database.has_tombstones(index)

    def txn_read_in_chunks(self, ops: Sequence[TxnOp]) -> c.TxnOutcome:
        return Txn(self.kv, self.catalog).read(ops)

    # --- Snapshots ----------------------------------------------------------------------------------------------------

    @property
    def is_restoring(self) -> bool:
        """Whether a restore has begun, and its last chunk has not been applied yet."""
        return self._restore is not None

    def capture(self) -> Snapshot:
        """Return a snapshot of the current state, which another thread may encode.

        Run `catalog.node_rows.build_outdated` first to make this call fast. The snapshot does not have the chunks of an
        unfinished restore, so it must not replace the log while `is_restoring` is true.
        """
        return self._database.capture(self.index)

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the state and its index by a snapshot. Raises `InvalidSnapshot` and changes nothing if it is corrupt."""
        _run_all(self._install(chunks))

    def install_snapshot(self, chunks: Iterable[bytes]) -> Steps[None]:
        """Drop the state, and then load a snapshot that `verify_snapshot` has accepted. Do not read the store between the steps.

        If the steps raise an exception, the state is lost.
        """
        yield from self._drop_large_tables()
        yield from self._install(chunks)

    def _install(self, chunks: Iterable[bytes]) -> Steps[None]:
        loader = SnapshotLoader(self.schema, self._changes)
        index = yield from _load(loader, chunks)
        restore = yield from _resume_restore(self.schema, loader.restore)
        self.index = index
        self.is_restored = loader.is_restored
        self._changes.released_locks += loader.lock_delays
        steps = self._replace_database(loader.database)
        self._restore = restore
        yield from steps

    def _drop_large_tables(self) -> Steps[None]:
        """Free the large tables of the current state, so that the old and the new state are not both in memory."""
        self.drops += 1
        # The feed refers to the latest rows, which may be most of the state.
        self.feed.reset(self.index)
        dropped = self._database
        self._set_database(dropped.copy_small_tables(self._changes))
        yield from dropped.release()

    def _replace_database(self, database: Database, restore: Restore | None = None) -> Steps[None]:
        """Switch to `database` immediately, and return steps that notify the blocking queries and free the old database."""
        replaced = self._database
        self._set_database(database)
        self.catalog_state.index = self.index
        self.feed.reset(self.index, restore)
        return _notify_and_release(self.watches.fire_all(), replaced)

    def _apply_restore(self, command: c.RestoreChunk) -> Steps[None]:
        """Verify one chunk of a restore. After the last chunk, replace the state. A restore never lowers the state index."""
        restore = self._restore = _continue_restore(self.schema, self._restore, command.restore_id)
        try:
            yield from restore.add(command.data, self.keep_chunk(command.data))
            if command.last:
                yield from self._finish_restore(restore, command.unix_seconds)
                self._restore = None
        except InvalidSnapshot:
            self._restore = None
            raise

    def _finish_restore(self, restore: _PendingRestore, unix_seconds: float) -> Steps[None]:
        index = restore.verifier.finish()
        loader = SnapshotLoader(self.schema, self._changes)
        scopes = restore.verifier.scopes
        feature = self._find_replaced_feature(scopes)
        try:
            if feature:
                self.drops += 1
                yield from self.feature(feature).release()
            elif not scopes:
                yield from self._drop_large_tables()
            yield from _load(loader, self.read_ahead(read() for read in restore.chunks))
        except Exception as error:
            raise StateLost(f"failed to load the verified chunks of a restore: {error}") from error
        self.index = max(self.index, index)
        if feature:
            yield from self._restore_feature(loader.database, feature, unix_seconds)
        elif scopes:
            yield from self._restore_partially(loader, unix_seconds)
        else:
            yield from self._restore_fully(loader.database, unix_seconds)

    def _find_replaced_feature(self, scopes: list[ScopeRow]) -> type[FeatureState] | None:
        """Return the class `State` of the feature whose data a partial snapshot replaces, or None if `scopes` names no feature.

        Raises `InvalidSnapshot`.
        """
        if not any(scope.section for scope in scopes):
            return None
        if len(scopes) > 1 or scopes[0].section not in self.schema.owners:
            raise InvalidSnapshot("scope: expected one row with a section of a feature")
        return import_state(self.schema.owners[scopes[0].section])

    def _restore_feature(self, source: Database, kind: type[FeatureState], unix_seconds: float) -> Steps[None]:
        state = source.feature(kind)
        yield from state.take_over(self.feature(kind), unix_seconds)
        self._database.features[kind] = state
        self.used_capabilities.update(source.used_capabilities)
        self._handlers.clear()
        yield from self.watches.fire_all()

    def _restore_fully(self, database: Database, unix_seconds: float) -> Steps[None]:
        for kind in {**self._database.features, **database.features}:
            yield from database.feature(kind).take_over(self.feature(kind), unix_seconds)
        yield from self._replace_database(database, Restore(unix_seconds, is_partial=False))
        self.is_restored = True

    def _restore_partially(self, loader: SnapshotLoader, unix_seconds: float) -> Steps[None]:
        self._changes.index = self.index
        for scope in loader.scopes:
            yield from restore_scope(self._database, loader.database, scope, self.index)
        self.feed.reset(self.index, Restore(unix_seconds, is_partial=True))
        yield from _notify_and_release(self.watches.fire_all(), loader.database)


def verify_snapshot(schema: Schema, chunks: Iterable[bytes]) -> set[str]:
    """Check that a snapshot can be loaded, with little memory, and return the names of the capabilities that it uses.

    May run in another thread. Raises `InvalidSnapshot`.
    """
    verifier = SnapshotVerifier(schema)
    _run_all(_verify_chunks(verifier, chunks))
    return verifier.database.used_capabilities


def pass_verified(schema: Schema, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the chunks of a snapshot while they are checked as by `verify_snapshot`. Raises `InvalidSnapshot`."""
    return _verify_chunks(SnapshotVerifier(schema), chunks)


def _verify_chunks(verifier: SnapshotVerifier, chunks: Iterable[bytes]) -> Iterator[bytes]:
    for chunk in chunks:
        _run_all(verifier.feed(chunk))
        yield chunk
    verifier.finish()
    _run_all(_resume_restore(verifier.database.schema, verifier.restore))
    _run_all(verifier.release())


def verify_backup(schema: Schema, state: Iterable[bytes], archive_bytes: int) -> list[set[str]]:
    """Check all snapshots in the state of an archive, and return the result of `verify_snapshot` for each.

    A row is held in memory as a whole, and a small archive can expand to gigabytes. So a row above `_MAX_COMPRESSED_ROW_BYTES`
    must not be larger than the archive. `wire/archive.py` does not compress such rows. Raises `InvalidSnapshot`.
    """
    max_row_bytes = max(_MAX_COMPRESSED_ROW_BYTES, archive_bytes)
    return [verify_snapshot(schema, limit_frames(snapshot, max_row_bytes)) for snapshot in split_snapshots(state)]


def _load(loader: SnapshotLoader, chunks: Iterable[bytes]) -> Steps[int]:
    """Pass all chunks to a loader, and return the state index of the snapshot. Raises `InvalidSnapshot`."""
    for chunk in chunks:
        yield from loader.feed(chunk)
        yield
    return loader.finish()


def _notify_and_release(notifications: Iterator[None], replaced: Database) -> Steps[None]:
    yield from notifications
    yield from replaced.release()


def _run_all(steps: Iterator[object]) -> None:
    for _ in steps:
        pass


class _PendingRestore(msgspec.Struct, frozen=True):
    """Restore whose last chunk has not been applied yet."""

    restore_id: str
    chunks: list[ReadChunk]
    verifier: SnapshotVerifier

    def add(self, chunk: bytes, read_again: ReadChunk) -> Iterator[None]:
        """Verify the next chunk in steps. Raises `InvalidSnapshot`."""
        self.chunks.append(read_again)
        return self.verifier.feed(chunk)


def _continue_restore(schema: Schema, restore: _PendingRestore | None, restore_id: str) -> _PendingRestore:
    """Return `restore` if its id is `restore_id`. Otherwise begin a new restore with that id, and return it."""
    if restore is not None and restore.restore_id == restore_id:
        return restore
    return _PendingRestore(restore_id, [], SnapshotVerifier(schema))


def _resume_restore(schema: Schema, rows: list[RestoreRow]) -> Steps[_PendingRestore | None]:
    """Return the unfinished restore whose chunks a snapshot contains. Raises `InvalidSnapshot`."""
    restore = None
    for row in rows:
        restore = _continue_restore(schema, restore, row.restore_id)
        yield from restore.add(row.data, _keep_in_memory(row.data))
    return restore


def _keep_in_memory(chunk: bytes) -> ReadChunk:
    return lambda: chunk
