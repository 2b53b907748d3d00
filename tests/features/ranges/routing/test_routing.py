"""The pure router, on the stores of a main group and three ranges. A store with all keys gives the expected results."""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from msgspec.structs import replace

from discovery.base.errors import DiscoveryError, InvalidRequest, Moved, NoLeader, OutcomeUnknown, RequestFailed
from discovery.features.ranges import schema as s
from discovery.features.ranges.logic import parts
from discovery.features.ranges.logic.routes import Routes
from discovery.features.ranges.logic.routing import Call, Router
from discovery.features.ranges.routing.key_router import repeat_in_time
from discovery.features.ranges.schema import routing as rs
from discovery.features.ranges.schema.spans import MAIN, Span, span_of
from discovery.features.ranges.state import create_range_store
from discovery.model import commands as c
from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.methods import Method
from discovery.state.change_feed import BATCH_SIZE
from discovery.state.containers.chunks import join_chunks
from discovery.state.store import StateStore
from discovery.syntax.duration import Nanoseconds
from tests.features.ranges.stores import Group, Transfer
from tests.framework.schema import SCHEMA
from tests.framework.server_rig import start_cluster
from tests.unit.state.store_helpers import StoreHarness, kv_op

KEYS = ("a", "t", "t/", "t/a", "t/a/1", "t/a/2", "t/m/1", "t/m/x/1", "t/z", "t0", "u/1", "v/", "v/a", "v/b/c", "v0", "z/1")
SPANS = {1: span_of("v/"), 2: Span("t/", "t/m/"), 3: Span("t/m/", "t0")}
TABLE = s.RangeTable(
    prefixes=(s.RangedPrefix(prefix="t/", depth=1), s.RangedPrefix(prefix="v/")),
    ranges=tuple(s.Range(id=group, prefix=span.start[:2], span=span) for group, span in SPANS.items()),
)
HOLD_SECONDS = 7.0


class Groups:
    """Groups that reply at once. `errors` replaces their replies, and `on_pause` runs whenever the router waits."""

    def __init__(self) -> None:
        self.table = TABLE
        self.time = 0.0
        self.calls: list[Call] = []
        self.errors: dict[int, DiscoveryError] = {}
        self.has_leaders = True
        self.on_pause: Callable[[], object] = lambda: None
        self.before_call: Callable[[Method[Any, Any]], object] = lambda _method: None
        self.groups = {MAIN: Group(lambda: StateStore(SCHEMA))}
        for key in KEYS:
            self.groups[MAIN].set(key, key.encode())
        for group, span in SPANS.items():
            self.groups[group] = Group(lambda: create_range_store(SCHEMA))
            self.begin(s.Move(id=group, source=MAIN, target=group, prefix=span.start[:2], span=span)).finish()
        self.execute = Router(
            self, HOLD_SECONDS, lambda execute, method, request, _: execute(method, request), lambda: None, SCHEMA.key_reads
        ).execute

    def begin(self, move: s.Move) -> Transfer:
        return Transfer(self.groups[move.source], self.groups[move.target], move)

    def list_keys(self) -> list[str]:
        return sorted(key for group in self.groups.values() for key in group.list_keys())

    def now(self) -> float:
        return self.time

    async def pause(self, seconds: float) -> None:
        self.time += seconds
        self.on_pause()

    async def call(self, group: int, method: Method[Any, Any], request: Any) -> Any:
        self.calls.append((group, method, request))
        self.before_call(method)
        outcome = self.errors.get(group) or self._execute(self.groups[group], method, request)
        if isinstance(outcome, DiscoveryError):
            raise outcome
        return outcome

    def _execute(self, group: Group, method: Method[Any, Any], request: Any) -> Any:
        store = group.store
        match method:
            case methods.KVS_APPLY:
                return group.apply(c.KV(request.op, request.dir_ent.key, request.dir_ent.value))
            case methods.KVS_LIST:
                return r.IndexedDirEntries(entries=store.kv.list_under(request.key).value or None)
            case methods.KVS_LIST_KEYS:
                return r.IndexedKeyList(keys=store.kv.keys(request.prefix, request.seperator).value or None)
            case rs.PART_INDEX:
                latest = parts.read_index(store, request)
                return rs.PartIndex(index=latest.index, counter=latest.value, known_leader=self.has_leaders)
            case rs.PART_ENTRIES:
                entries = parts.list_entries(store, request)
                return r.IndexedDirEntries(index=entries.index, entries=join_chunks(entries.value))
            case rs.PART_KEYS:
                keys = parts.list_keys(store, request)
                return r.IndexedKeyList(index=keys.index, keys=join_chunks(keys.value))
            case methods.INTERNAL_CHANGES:
                batch = store.changes(request).value
                return r.ChangesReply(index=batch.index, changes=batch.changes, complete=batch.complete)
            case rs.RAISE_INDEX:
                return group.apply(s.RaiseIndex(request.index))
        return group.apply(s.DeletePart(request.prefix, request.expected))

    async def call_all(self, calls: Sequence[Call]) -> list[Any]:
        outcomes = []
        for call in calls:
            try:
                outcomes.append(await self.call(*call))
            except DiscoveryError as error:
                outcomes.append(error)
        return outcomes

    async def call_first(self, calls: Sequence[Call]) -> None:
        self.calls += calls
        await self.pause(calls[0][2].max_query_time / 1e9)


def write(op: str, key: str) -> r.KVSRequest:
    return r.KVSRequest(op=op, dir_ent=DirEntry(key=key, value=b"new"))


async def test_lists_equal_those_of_a_single_store() -> None:
    groups, single = Groups(), StoreHarness(StateStore(SCHEMA))
    for key in KEYS:
        single.set(key, key.encode())
    for prefix, separator in product(("", "t", "t/", "t/m", "t/m/", "t/b", "u", "v", "v/", "x"), ("", "/", "t", "/m", "1")):
        keys = await groups.execute(methods.KVS_LIST_KEYS, r.KeyListRequest(prefix=prefix, seperator=separator))
        assert (keys.keys or []) == single.store.kv.keys(prefix, separator).value, (prefix, separator)
        entries = await groups.execute(methods.KVS_LIST, r.KeyRequest(key=prefix))
        assert (entries.entries or []) == single.store.kv.entries(prefix)


@pytest.mark.parametrize("has_leaders", [True, False])
async def test_later_changes_have_a_higher_index_than_a_list(has_leaders: bool) -> None:
    groups = Groups()
    groups.has_leaders = has_leaders
    for number in range(50):
        groups.groups[1].set("v/a", b"%d" % number)
    index = (await groups.execute(methods.KVS_LIST, r.KeyRequest(allow_stale=not has_leaders))).index
    assert (index == groups.groups[1].store.index) == has_leaders
    for key in ("a", "t/a", "t/z", "v/a"):
        await groups.execute(methods.KVS_APPLY, write("set", key))
    entries = (await groups.execute(methods.KVS_LIST, r.KeyRequest())).entries
    assert [each.modify_index > index for each in entries if each.value == b"new"] == [True] * 4


async def test_blocking_list_waits_at_the_index_of_each_group_and_raises_none_to_that_of_the_client() -> None:
    groups = Groups()
    reply = await groups.execute(methods.KVS_LIST, r.KeyRequest(min_query_index=10**9, max_query_time=Nanoseconds(30 * 10**9)))
    waits = {group: request.min_query_index for group, _, request in groups.calls if getattr(request, "min_query_index", 0)}
    assert waits == {number: group.store.kv.read_index("").index for number, group in groups.groups.items()}
    assert groups.time == 30
    assert max(reply.index, *(group.store.index for group in groups.groups.values())) < 1000


async def test_stale_blocking_list_without_leaders_does_not_return_at_once() -> None:
    groups = Groups()
    groups.has_leaders = False
    groups.groups[1].apply(s.RaiseIndex(500))
    groups.groups[1].set("v/a", b"new")
    request = r.KeyRequest(allow_stale=True)
    index = (await groups.execute(methods.KVS_LIST, request)).index
    assert (await groups.execute(methods.KVS_LIST, replace(request, min_query_index=index))).index == index
    assert groups.time == 1


async def test_write_waits_while_its_key_is_frozen_and_reaches_the_target_before_the_table_changes() -> None:
    groups, move = Groups(), s.Move(id=9, source=1, target=MAIN, prefix="v/", span=SPANS[1])
    groups.table = replace(TABLE, moves=(move,))
    transfers = [groups.begin(move).freeze()]
    groups.on_pause = lambda: transfers.pop().finish() if transfers and groups.time > 1 else None
    assert await groups.execute(methods.KVS_APPLY, write("set", "v/new")) is True
    assert "v/new" in groups.groups[MAIN].list_keys()


@pytest.mark.parametrize(("found_index", "is_waiting"), [(3, False), (7, True)])
@pytest.mark.parametrize("is_at_server", [False, True])
async def test_blocking_query_that_changes_its_group_ends_if_a_restore_has_lowered_its_index(
    found_index: int, is_waiting: bool, is_at_server: bool
) -> None:
    groups, request = Groups(), r.KeyRequest(key="v/a", min_query_index=7)
    reply = r.IndexedDirEntries(index=found_index)
    with patch.object(groups, "call", AsyncMock(side_effect=[*([] if is_at_server else [Moved("")]), reply, reply])) as call:
        if is_at_server:
            await repeat_in_time(partial(call, MAIN), methods.KVS_GET, request, NoLeader(), waited=5, hold_seconds=HOLD_SECONDS)
        else:
            await groups.execute(methods.KVS_GET, request)
    assert (call.await_args_list[-1].args[-1].max_query_time > 10**9) == is_waiting


async def test_write_to_a_frozen_key_is_refused_before_the_log(tmp_path: Path) -> None:
    """A range that is deleted may stop before it applies a later entry. The outcome of the write would then be unknown."""
    async with start_cluster(tmp_path, 1) as cluster:
        server, move = cluster.nodes[0].server, s.Move(id=1, source=MAIN, target=1, prefix="v/", span=SPANS[1])
        await cluster.nodes[0].call(methods.KVS_APPLY, write("set", "v/a"))
        await server.context.propose(s.Begin(move, 1))
        await server.context.propose(s.Freeze(move.id, 1))
        with patch.object(server.replica, "propose", wraps=server.replica.propose) as propose:
            with pytest.raises(Moved):
                await server.dispatcher.execute_in_group(methods.KVS_APPLY, write("set", "v/a"))
            with pytest.raises(Moved):
                await server.dispatcher.execute_in_group(methods.TXN_APPLY, r.TxnRequest(ops=[kv_op("set", "v/a")]))
        assert not [call for call in propose.call_args_list if isinstance(call.args[0], c.KV | c.Txn)]
        assert isinstance(server.direct_keys._check(server.store, write("set", "v/a")), Moved)


async def test_range_without_leader_affects_only_its_keys_and_is_named() -> None:
    groups = Groups()
    groups.errors[3] = NoLeader()
    for key in ("a", "t/a", "v/a"):
        assert await groups.execute(methods.KVS_APPLY, write("set", key)) is True
    assert groups.time == 0
    for method, request in ((methods.KVS_APPLY, write("set", "t/z")), (methods.KVS_LIST, r.KeyRequest(key="t"))):
        groups.time = 0
        with pytest.raises(NoLeader, match="range 3 is unavailable"):
            await groups.execute(method, request)
        assert HOLD_SECONDS <= groups.time < HOLD_SECONDS + 1


async def test_only_reads_of_ranges_alone_may_be_checked_without_the_main_leader() -> None:
    divide = AsyncMock()
    router = Router(Groups(), HOLD_SECONDS, divide, lambda: None)
    for prefix in ("t/", "t"):
        await router.execute(methods.KVS_LIST, r.KeyRequest(key=prefix))
    await router.execute(methods.KVS_APPLY, write("delete-tree", "t/"))
    assert [call.args[-1] for call in divide.await_args_list] == [False, True, True]


async def test_write_with_unknown_outcome_is_not_repeated() -> None:
    groups = Groups()
    groups.errors[1] = OutcomeUnknown()
    with pytest.raises(OutcomeUnknown):
        await groups.execute(methods.KVS_APPLY, write("set", "v/a"))
    assert len(groups.calls) == 1


@pytest.mark.parametrize("prefix", ["", "t", "t/", "t/m", "v", "v/", "u"])
async def test_tree_is_deleted_in_all_groups(prefix: str) -> None:
    groups = Groups()
    assert await groups.execute(methods.KVS_APPLY, write("delete-tree", prefix)) is True
    assert groups.list_keys() == [key for key in KEYS if not key.startswith(prefix)]


async def test_partial_deletion_names_the_rest_and_deletes_nothing_twice() -> None:
    groups = Groups()
    groups.errors[3] = NoLeader()
    groups.on_pause = lambda: groups.groups[2].set("t/a", b"written meanwhile")
    with pytest.raises(RequestFailed, match=r"only partially deleted.* remain in range 3 with .*, the main group\.") as caught:
        await groups.execute(methods.KVS_APPLY, write("delete-tree", "t"))
    assert "No cluster leader" not in str(caught.value)
    assert groups.groups[2].list_keys() == ["t/a"]


@pytest.mark.parametrize(
    ("operations", "expected"),
    [
        ([kv_op("set", "a"), kv_op("get-tree", "u"), r.TxnOp(node=r.TxnNodeOp(verb="get"))], MAIN),
        ([kv_op("set", "v/a"), kv_op("check-session", "v/b/c"), kv_op("delete-tree", "v/")], 1),
        ([kv_op("set", "t/m/1"), kv_op("get-tree", "t/m/")], 3),
        ([kv_op("set", "t/a/1"), kv_op("set", "t/b/1")], '"t/a/1" and "t/b/1"'),
        ([kv_op("set", "t/a"), kv_op("set", "t/a/1")], '"t/a" and "t/a/1"'),
        ([kv_op("get", "a"), kv_op("get", "b"), kv_op("get", "v/a")], '"a" and "v/a"'),
        ([kv_op("get-tree", "v")], '"v" and "v/"'),
        ([kv_op("delete-tree", "t/a")], '"t/a" and "t/aa/"'),
        ([kv_op("set", "v/a"), r.TxnOp(node=r.TxnNodeOp(verb="get"))], '"v/a" separately from the catalog'),
    ],
)
def test_transaction_must_stay_within_a_key_group(operations: list[r.TxnOp], expected: int | str) -> None:
    request = r.TxnRequest(ops=operations)
    if isinstance(expected, int):
        assert Routes(TABLE).find_group(methods.TXN_APPLY, request) == expected
        return
    # The current boundaries do not matter.
    for table in (TABLE, replace(TABLE, ranges=())):
        with pytest.raises(InvalidRequest, match=expected):
            Routes(table).find_group(methods.TXN_APPLY, request)


async def read_changes(groups: Groups, index: int) -> r.ChangesReply:
    request = r.ChangesRequest(key_prefix="t/", min_query_index=index, max_query_time=Nanoseconds(1))
    reply: r.ChangesReply = await groups.execute(methods.INTERNAL_CHANGES, request)
    return reply


async def test_changes_of_several_ranges_arrive_once_under_one_index() -> None:
    groups, written, received = Groups(), list[str](), list[str]()

    def write_key(group: int) -> None:
        written.append(f"{SPANS[group].start}b/{len(written)}")
        groups.groups[group].set(written[-1], b"")

    index = (await read_changes(groups, 0)).index
    for group in (*[2] * (BATCH_SIZE + 50), 3):
        write_key(group)
    # Writes also arrive between the rounds of a request.
    groups.before_call = lambda _: write_key(2 if len(written) % 3 else 3)
    for number in range(6):
        if number == 4:
            groups.before_call = lambda _: None
        reply = await read_changes(groups, index)
        assert reply.complete
        assert all(index < change.index <= reply.index for change in reply.changes)
        index, received = reply.index, [*received, *(change.key for change in reply.changes)]
    assert sorted(received) == sorted(written)
    assert MAIN not in {group for group, _, _ in groups.calls}


async def test_changes_arrive_once_if_a_follower_forwards_the_part_of_the_main_group() -> None:
    groups, follower = Groups(), Groups()
    groups.begin(s.Move(id=9, source=3, target=MAIN, prefix="t/", span=SPANS[3])).finish()
    groups.table = follower.table = replace(TABLE, ranges=TABLE.ranges[:2])

    async def forward(group: int, method: Method[Any, Any], request: Any) -> Any:
        is_routed_again = group == MAIN and method is methods.INTERNAL_CHANGES
        return await (groups.execute(method, request) if is_routed_again else groups.call(group, method, request))

    with patch.object(follower, "call", forward):
        index = (await read_changes(follower, 0)).index
        groups.groups[2].set("t/a/new", b"")
        groups.groups[MAIN].set("t/z/new", b"")
        assert sorted(change.key for change in (await read_changes(follower, index)).changes) == ["t/a/new", "t/z/new"]


async def test_key_that_never_stops_changing_is_reported() -> None:
    groups = Groups()
    index = (await read_changes(groups, 0)).index
    groups.before_call = lambda _: groups.groups[2].set("t/a/1", b"%d" % len(groups.calls))
    assert [change.key for change in (await read_changes(groups, index)).changes] == ["t/a/1"]


async def test_split_during_a_request_for_changes_loses_none_after_the_reset() -> None:
    groups, span = Groups(), Span("t/x/", "t0")
    groups.groups[4] = Group(lambda: create_range_store(SCHEMA))

    def split(method: Method[Any, Any]) -> None:
        if method is rs.RAISE_INDEX and groups.table is TABLE:
            groups.begin(s.Move(id=9, source=3, target=4, prefix="t/", span=span)).finish()
            rows = (s.Range(id=3, prefix="t/", span=Span("t/m/", span.start)), s.Range(id=4, prefix="t/", span=span))
            groups.table = replace(TABLE, ranges=(*TABLE.ranges[:2], *rows))

    index = (await read_changes(groups, 0)).index
    for number in range(50):
        groups.groups[2].set("t/a/1", b"%d" % number)
    groups.before_call = split
    reset = await read_changes(groups, index)
    assert not reset.complete
    groups.groups[4].set("t/z", b"after")
    assert [change.key for change in (await read_changes(groups, reset.index)).changes] == ["t/z"]


async def test_error_of_a_range_names_no_key() -> None:
    groups = Groups()
    groups.errors[3] = NoLeader()
    with pytest.raises(NoLeader, match="range 3") as caught:
        await groups.execute(methods.KVS_LIST_KEYS, r.KeyListRequest(prefix=""))
    assert "t/" not in str(caught.value)
