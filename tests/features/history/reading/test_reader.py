"""Pages of a history in memory: filters, limits, cursors and permissions."""

import base64
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from discovery.acl.identity import PermissionDenied
from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.features.history.reading import reader, selection
from discovery.features.history.records import CATALOG, CHECKS, KV, CatalogRow, Gap, KeyRow, Reason
from discovery.features.history.schema import GAPS, HistoryRequest
from tests.features.history.reading.rig import ALL_NODES, WEB, Rig, check, identify


def version(index: int, key: str, value: bytes | None = b"v", flags: int = 0) -> KeyRow:
    return KeyRow(time=index, state_index=index, action="modified", key=key, value=value, flags=flags)


@pytest.fixture
def rig(monkeypatch: pytest.MonkeyPatch) -> Rig:
    """Return a history whose searches take several steps, and never run out of time."""
    monkeypatch.setattr(selection, "_STEP_ROWS", 2)
    monkeypatch.setattr(selection, "_STEP_IDS", 5)
    monkeypatch.setattr(selection, "_MAX_PERIOD_IDS", 3)
    monkeypatch.setattr(reader, "MAX_PAGE_SECONDS", 3600)
    return Rig()


async def test_pages_have_each_row_once_in_both_orders(rig: Rig) -> None:
    await rig.add(CHECKS, *(check(index, service="db" if index % 3 else "web") for index in range(1, 40)))
    await rig.execute("DELETE FROM checks WHERE id BETWEEN 7 AND 29")
    assert await rig.list_pages(CHECKS, service="WEB", limit=4) == [[39, 36, 33, 30], [6, 3]]
    assert await rig.list_pages(CHECKS, service="web", limit=3, is_ascending=True) == [[3, 6, 30], [33, 36, 39]]


async def test_last_cursor_returns_the_rows_added_since(rig: Rig) -> None:
    cursor = (await rig.read(CHECKS, is_ascending=True)).cursor
    for added in ([1, 2], [], [3]):
        for index in added:
            await rig.add(CHECKS, check(index))
        assert await rig.list_pages(CHECKS, is_ascending=True, cursor=cursor) == [added]
        cursor = (await rig.read(CHECKS, is_ascending=True, cursor=cursor)).cursor
    assert HistoryRequest(cursor=cursor).required_agent == "s.1"


async def test_foreign_cursor_resets_or_is_refused(rig: Rig) -> None:
    await rig.add(CHECKS, check(1))
    for cursor in ((await Rig().read(CHECKS)).cursor, (await rig.read(KV)).cursor, "é", "."):
        reply = await rig.read(CHECKS, is_ascending=True, cursor=cursor)
        assert reply.reset
        assert len(msgspec.json.decode(reply.rows)) == 1
        with pytest.raises(InvalidRequest, match="Invalid cursor"):
            await rig.read(CHECKS, cursor=cursor)


async def test_period_can_include_the_state_at_its_start(rig: Rig) -> None:
    await rig.add(CHECKS, check(1, "n2"), check(10), check(20), check(30), check(40))
    assert await rig.list_pages(CHECKS, since=25, until=30) == [[30]]
    assert await rig.list_pages(CHECKS, since=25, until=30, with_start=True) == [[30, 20, 1]]
    assert await rig.list_pages(CHECKS, since=41) == [[]]


async def test_rows_remain_readable_after_the_clock_was_set_back(rig: Rig) -> None:
    await rig.add(CHECKS, *map(check, (10, 900, 910, 20, 30)))
    assert await rig.list_pages(CHECKS) == [[30, 20, 910, 900, 10]]
    assert await rig.list_pages(CHECKS, since=15) == [[30, 20, 910, 900]]
    assert await rig.list_pages(CHECKS, until=25) == await rig.list_pages(CHECKS, since=5, until=25) == [[20, 10]]


async def test_cursor_does_not_pass_the_end_of_the_period(rig: Rig) -> None:
    await rig.add(CHECKS, *map(check, range(1, 7)))
    cursor = (await rig.read(CHECKS, is_ascending=True, until=4)).cursor
    assert await rig.list_pages(CHECKS, is_ascending=True, cursor=cursor) == [[5, 6]]


async def test_start_is_the_end_of_the_last_removed_row(rig: Rig) -> None:
    await rig.add(CHECKS, check(10), check(20))
    assert (await rig.read(CHECKS)).start == "1970-01-01T00:00:00.000010Z"
    await rig.add(CHECKS, check(30, "n2"), check(40))
    await rig.execute("DELETE FROM checks WHERE ended <= 40")
    assert (await rig.read(CHECKS)).start == "1970-01-01T00:00:00.000040Z"


async def test_checks_need_the_node_and_the_service(rig: Rig) -> None:
    await rig.add(CHECKS, check(1), check(2, "n2"), check(3, service="db"), check(4, service=""), check(5, "n2", ""))
    assert await rig.list_pages(CHECKS, identify('node "n1" { policy = "read" }', WEB)) == [[4, 1]]
    assert await rig.list_pages(CHECKS, identify(WEB)) == [[]]


async def test_node_checks_do_not_reveal_where_a_service_runs(rig: Rig) -> None:
    instance = CatalogRow(time=1, state_index=1, action="created", kind="service", node="n1", service="web", service_id="web-1")
    await rig.add(CATALOG, instance, replace(instance, time=2, node="n2", service="Web"))
    await rig.add(CHECKS, check(3), check(4, service=""), check(5, "n2", ""), check(6, service="db"))
    selected: dict[str, Any] = {"service": "web", "with_node_checks": True}
    assert await rig.list_pages(CHECKS, identify(ALL_NODES, WEB), **selected) == [[4, 3]]
    assert await rig.list_pages(CHECKS, identify(ALL_NODES), **selected) == [[]]


async def test_hidden_rows_cause_no_further_page(rig: Rig) -> None:
    await rig.add(CHECKS, *(check(index, service="web" if index in (20, 21) else "db") for index in range(1, 40)))
    assert await rig.list_pages(CHECKS, identify(ALL_NODES, WEB), limit=2) == [[21, 20]]


async def test_search_continues_on_the_next_page_after_its_time(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "MAX_PAGE_SECONDS", 0)
    await rig.add(CHECKS, check(1), *(check(index, service="db") for index in range(2, 6)))
    assert await rig.list_pages(CHECKS, identify(ALL_NODES, WEB)) == [[], [], [1]]
    assert await rig.list_pages(CHECKS, identify(ALL_NODES, WEB), service="db") == [[]]


async def test_page_ends_at_its_size(rig: Rig) -> None:
    await rig.add(KV, *(version(index, "config/a", bytes(reader.MAX_PAGE_BYTES // 2)) for index in (1, 2, 3)))
    assert await rig.list_pages(KV) == [[3, 2], [1]]


async def test_values_and_names_are_returned_exactly(rig: Rig) -> None:
    key, value = 'config/%_"\\\0\x1bé', bytes(range(256))
    await rig.add(KV, version(1, key, value, 2**64 - 1), version(2, "config/%_x"), version(3, "CONFIG/%_"))
    reply = await rig.read(KV, key=key)
    assert reply.recorded
    assert msgspec.json.decode(reply.rows) == [
        {
            "Time": "1970-01-01T00:00:00.000001Z", "Sequence": 1, "Index": 1, "Action": "modified", "Key": key,
            "Flags": 2**64 - 1, "Value": base64.b64encode(value).decode(), "AfterGap": True,
        }
    ]  # fmt: skip
    assert await rig.list_pages(KV, prefix="config/%_") == [[2, 1]]
    assert await rig.list_pages(KV, field="Value", prefix=key, omits_values=True) == [[None]]
    assert (await rig.read(KV, key="other")).recorded is False


async def test_keys_follow_the_list_policy() -> None:
    rig = Rig(needs_list=True)
    await rig.add(KV, version(1, "config/listed/a"), version(2, "config/read/a"), version(3, "config/hidden"))
    identity = identify('key_prefix "config/listed/" { policy = "list" } key_prefix "config/read/" { policy = "read" }')
    assert await rig.list_pages(KV, identity) == await rig.list_pages(KV, identity, prefix="config/listed/") == [[1]]
    assert await rig.list_pages(KV, identity, key="config/read/a") == [[2]]
    for fields in ({"prefix": "config/read/"}, {"key": "config/hidden"}, {"key": "config/missing"}):
        with pytest.raises(PermissionDenied):
            await rig.read(KV, identity, **fields)


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        (ALL_NODES, ["disk_full", "agent_down"]),
        ('key "config/a" { policy = "read" }', ["disk_full", "too_many_changes"]),
        ('key_prefix "other/" { policy = "read" }', []),
    ],
)
async def test_gaps_are_shown_to_readers_of_their_tables(rig: Rig, rule: str, expected: list[str]) -> None:
    await rig.execute("INSERT INTO gaps VALUES (1, 1, 2, 'agent_down', 'checks catalog'), (2, 3, 4, 'too_many_changes', 'kv')")
    rig.store.open_gap = Gap(start_time=5, end_time=6, reason=Reason.DISK_FULL, tables=(CHECKS, CATALOG, KV))
    assert await rig.list_pages(GAPS, identify(rule), "Reason") == [expected]
    assert await rig.list_pages(GAPS, field="Reason", since=2, until=2) == [["agent_down"]]
    assert await rig.list_pages(GAPS, field="Reason", since=7) == [["disk_full"]]


@pytest.mark.parametrize("omits_values", [False, True])
@pytest.mark.parametrize(
    "corruption",
    [
        *("value = x'39'", "value = NULL", "value = 5", "flags = '1'", "flags = x'ff'", "state_index = 6", "action = 'deleted'"),
        *("key = 'config/b'", "time = 7", "clock_offset = 1", "author_agent = CAST(x'ff' AS TEXT)", "author_accessor = 'a'"),
    ],
)
async def test_page_ends_before_a_corrupt_version(rig: Rig, corruption: str, omits_values: bool) -> None:
    await rig.add(KV, *(version(index, "config/a", b"1") for index in (1, 2, 3)))
    await rig.execute(f"UPDATE kv SET {corruption} WHERE state_index = 2")
    reply = await rig.read(KV, omits_values=omits_values)
    assert [row["Index"] for row in msgspec.json.decode(reply.rows)] == [3]
    assert reply.more
    with pytest.raises(RequestFailed, match=r"a version of the key 'config/.' is corrupt in the history of s\.1"):
        await rig.read(KV, cursor=reply.cursor, omits_values=omits_values)


async def test_corrupt_version_concerns_only_those_who_may_read_it(rig: Rig) -> None:
    await rig.add(KV, version(1, "config/a"), version(2, "config/hidden"))
    await rig.execute("UPDATE kv SET value = x'39' WHERE state_index = 2")
    assert await rig.list_pages(KV, identify('key "config/a" { policy = "read" }')) == [[1]]
