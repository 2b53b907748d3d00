"""Comparison of the KV store, with sessions and locks, to a simple model made of plain dicts.

The model also computes the index of every key and prefix, and so which watches must fire. As in the server, the lock-delay is
enforced before a command is written to the log.
"""

from collections.abc import Callable
from typing import Any

import msgspec
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from discovery.model import commands as c
from discovery.model import records as m
from discovery.model.query_results import QueryResult
from discovery.state.containers.chunks import join_result
from discovery.state.containers.tables import MIN_INDEX
from discovery.state.watches import Watch

from .commands import KEYS, keys, values
from .store_helpers import StoreHarness, check, kv_op, session, uuid

PREFIXES = ["", "d", "d/", "d/a", "e/", "zz", "\U0010ffff"]
IDS = [uuid(number) for number in range(1, 6)]
NODES = ["n1", "n2"]

ids = st.sampled_from(IDS)


class ModelEntry(msgspec.Struct):
    value: bytes | None
    flags: int
    lock_index: int
    session: str
    created: int
    modified: int


class ModelSession(msgspec.Struct):
    node: str
    behavior: str
    delay: int
    has_check: bool


class KVModel(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.harness = StoreHarness()
        self.entries: dict[str, ModelEntry] = {}
        self.deleted: dict[str, int] = {}
        """Index of the deletion of each deleted key."""
        self.latest_index = MIN_INDEX
        self.sessions: dict[str, ModelSession] = {}
        self.used_session_ids: set[str] = set()
        self.critical_nodes: set[str] = set()
        self.now = 0
        self.locked_until: dict[str, int] = {}
        self.released: list[tuple[str, int]] = []
        self.watched: list[tuple[Any, QueryResult[Any], Watch]] = []
        """Reads, with their results and watches at the time of the read."""

    @initialize()
    def register_nodes(self) -> None:
        for node in NODES:
            self.harness.register(node, checks=[check("c")])

    # --- Model --------------------------------------------------------------------------------------------------------

    @property
    def index(self) -> int:
        return self.harness.store.index

    def write_entry(self, key: str, value: bytes | None, flags: int, lock_index: int, session_id: str) -> None:
        old = self.entries.get(key)
        if old is not None and (old.value, old.flags, old.lock_index, old.session) == (value, flags, lock_index, session_id):
            return
        created = old.created if old is not None else self.index
        self.entries[key] = ModelEntry(value, flags, lock_index, session_id, created, self.index)
        self.deleted.pop(key, None)
        self.latest_index = self.index

    def delete_entry(self, key: str) -> None:
        if self.entries.pop(key, None) is not None:
            self.deleted[key] = self.latest_index = self.index

    def delete_entries_under(self, prefix: str) -> None:
        for key in [key for key in self.entries if key.startswith(prefix)]:
            self.delete_entry(key)

    def end_session(self, session_id: str) -> None:
        ended = self.sessions.pop(session_id)
        for key in sorted(key for key, entry in self.entries.items() if entry.session == session_id):
            entry = self.entries[key]
            if ended.behavior == "delete":
                self.delete_entry(key)
            else:
                self.write_entry(key, entry.value, entry.flags, entry.lock_index, "")
            if ended.delay:
                self.released.append((key, ended.delay))
                self.locked_until[key] = self.now + ended.delay

    def end_sessions(self, condition: Callable[[ModelSession], bool]) -> None:
        for session_id in sorted(session_id for session_id, model in self.sessions.items() if condition(model)):
            self.end_session(session_id)

    def index_of(self, key: str) -> int:
        entry = self.entries.get(key)
        return entry.modified if entry is not None else self.deleted.get(key, MIN_INDEX)

    def index_under(self, prefix: str) -> int:
        modified = [entry.modified for key, entry in self.entries.items() if key.startswith(prefix)]
        if not prefix or not modified:
            return self.latest_index
        return max([MIN_INDEX, *modified, *(index for key, index in self.deleted.items() if key.startswith(prefix))])

    # --- Commands -----------------------------------------------------------------------------------------------------

    @rule(key=keys, value=values, flags=st.integers(0, 1))
    def set(self, key: str, value: bytes | None, flags: int) -> None:
        assert self.harness.apply(c.KV("set", key, value, flags)) is True
        old = self.entries.get(key)
        self.write_entry(key, value, flags, 0, old.session if old is not None else "")

    @rule(key=keys, value=values, guess=st.sampled_from(["right", "zero", "wrong"]))
    def cas(self, key: str, value: bytes | None, guess: str) -> None:
        old = self.entries.get(key)
        current = old.modified if old is not None else 0
        index = {"right": current, "zero": 0, "wrong": current + 1}[guess]
        succeeds = index == current
        assert self.harness.apply(c.KV("cas", key, value, index=index)) is succeeds
        if succeeds:
            self.write_entry(key, value, 0, 0, old.session if old is not None else "")

    @rule(key=keys, value=values, session_id=ids)
    def lock(self, key: str, value: bytes | None, session_id: str) -> None:
        if self.locked_until.get(key, 0) > self.now:
            return  # The leader rejects this request before it writes to the log.
        old = self.entries.get(key)
        result = self.harness.apply(c.KV("lock", key, value, session=session_id))
        if session_id not in self.sessions:
            assert str(result) == f'raft apply failed: invalid session "{session_id}"'
        elif old is not None and old.session not in ("", session_id):
            assert result is False
        else:
            assert result is True
            lock_index = old.lock_index if old is not None else 0
            self.write_entry(key, value, 0, lock_index if old is not None and old.session else lock_index + 1, session_id)

    @rule(key=keys, value=values, session_id=ids)
    def unlock(self, key: str, value: bytes | None, session_id: str) -> None:
        old = self.entries.get(key)
        succeeds = old is not None and old.session == session_id
        assert self.harness.apply(c.KV("unlock", key, value, session=session_id)) is succeeds
        if succeeds and old is not None:
            self.write_entry(key, value, 0, old.lock_index, "")

    @rule(key=keys)
    def delete(self, key: str) -> None:
        assert self.harness.apply(c.KV("delete", key)) is True
        self.delete_entry(key)

    @rule(key=keys, guess=st.sampled_from(["right", "wrong"]))
    def delete_cas(self, key: str, guess: str) -> None:
        old = self.entries.get(key)
        succeeds = old is None or guess == "right"
        index = old.modified if old is not None and succeeds else 999
        assert self.harness.apply(c.KV("delete-cas", key, index=index)) is succeeds
        if succeeds:
            self.delete_entry(key)

    @rule(prefix=st.sampled_from(PREFIXES))
    def delete_tree(self, prefix: str) -> None:
        assert self.harness.apply(c.KV("delete-tree", prefix)) is True
        self.delete_entries_under(prefix)

    @rule(key=st.sampled_from(KEYS[1:]), tree=st.sampled_from(PREFIXES), value=values, probe=st.sampled_from(KEYS[1:]))
    def transaction(self, key: str, tree: str, value: bytes | None, probe: str) -> None:
        """Write a key and delete a tree in a transaction that fails if `probe` exists afterwards."""
        response = self.harness.txn(kv_op("set", key, value), kv_op("delete-tree", tree), kv_op("check-not-exists", probe))
        exists = (probe in self.entries or probe == key) and not probe.startswith(tree)
        assert bool(response.errors) is exists
        if not exists:
            old = self.entries.get(key)
            self.write_entry(key, value, 0, 0, old.session if old is not None else "")
            self.delete_entries_under(tree)

    @rule(
        session_id=ids,
        node=st.sampled_from(NODES),
        behavior=st.sampled_from(["release", "delete"]),
        delay=st.sampled_from([0, 3]),
    )
    def create_session(self, session_id: str, node: str, behavior: str, delay: int) -> None:
        if session_id in self.used_session_ids:
            return
        has_check = node not in self.critical_nodes
        node_checks = ["c"] if has_check else []
        command = session(int(session_id[-2:]), node, behavior=behavior, lock_delay=delay, node_checks=node_checks)
        assert self.harness.apply(command) == session_id
        self.used_session_ids.add(session_id)
        self.sessions[session_id] = ModelSession(node, behavior, delay, has_check)

    @rule(session_id=ids)
    def destroy_session(self, session_id: str) -> None:
        self.harness.destroy_session(session_id)
        if session_id in self.sessions:
            self.end_session(session_id)

    @rule(node=st.sampled_from(NODES), critical=st.booleans())
    def update_check(self, node: str, critical: bool) -> None:
        self.harness.register(node, checks=[check("c", m.CRITICAL if critical else m.PASSING)])
        (self.critical_nodes.add if critical else self.critical_nodes.discard)(node)
        if critical:
            self.end_sessions(lambda model: model.node == node and model.has_check)

    @rule(node=st.sampled_from(NODES))
    def recreate_node(self, node: str) -> None:
        self.harness.deregister(node)
        self.end_sessions(lambda model: model.node == node)
        self.harness.register(node, checks=[check("c")])
        self.critical_nodes.discard(node)

    @rule(seconds=st.integers(1, 4))
    def advance_time(self, seconds: int) -> None:
        self.now += seconds

    @rule(distance=st.integers(0, 20))
    def reap(self, distance: int) -> None:
        index = max(0, self.index - distance)
        assert self.harness.store.has_tombstones(index) or not any(deleted <= index for deleted in self.deleted.values())
        self.harness.apply(c.ReapTombstones(index))
        self.deleted = {key: deleted for key, deleted in self.deleted.items() if deleted > index}
        self.watched = []

    @precondition(lambda self: len(self.watched) < 40)
    @rule(key=keys, prefix=st.sampled_from(PREFIXES))
    def watch(self, key: str, prefix: str) -> None:
        store = self.harness.store
        reads = (
            lambda: store.kv.get(key),
            lambda: store.kv.list_under(prefix),
            lambda: store.kv.keys(prefix, "/"),
            lambda: join_result(store.sessions.list_all()),
        )
        for read in reads:
            result: QueryResult[Any] = read()
            self.watched.append((read, result, store.watches.watch(result.topics)))

    @rule()
    def restart_from_a_snapshot(self) -> None:
        chunks = list(self.harness.store.capture().chunks())
        self.harness = StoreHarness()
        self.harness.store.restore(chunks)
        self.watched = []

    # --- Invariants ---------------------------------------------------------------------------------------------------

    @invariant()
    def entries_equal_the_model(self) -> None:
        for key in KEYS:
            found, entry = self.harness.store.kv.get(key), self.entries.get(key)
            if entry is None:
                assert found.value is None
            else:
                assert found.value == m.DirEntry(
                    entry.lock_index, key, entry.flags, entry.value, entry.session, entry.created, entry.modified
                )
            assert found.index == self.index_of(key), key

    @invariant()
    def lists_equal_the_model(self) -> None:
        for prefix in PREFIXES:
            found = self.harness.store.kv.list_under(prefix)
            assert [entry.key for entry in found.value] == sorted(key for key in self.entries if key.startswith(prefix))
            assert found.index == self.harness.store.kv.keys(prefix, "").index == self.index_under(prefix), prefix

    @invariant()
    def sessions_equal_the_model(self) -> None:
        assert self.harness.session_ids() == sorted(self.sessions)

    @invariant()
    def lock_delays_equal_the_model(self) -> None:
        assert self.harness.store.take_released_locks() == self.released
        self.released = []

    @invariant()
    def watches_fire_exactly_for_changed_reads(self) -> None:
        not_fired = []
        for read, before, watch in self.watched:
            now = read()
            if watch.fired:
                assert now.index > before.index
            else:
                # The index of an empty list also rises with keys that it does not watch.
                assert now == before or (now.value == before.value == [] and now.index > before.index)
                not_fired.append((read, before, watch))
        self.watched = not_fired


TestKVStore = KVModel.TestCase
TestKVStore.settings = settings(stateful_step_count=40, max_examples=80, deadline=None)
