"""The file of a server: its limit, its damage, and the pages in which other servers read it."""

import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest

from discovery.features.callers import record as r
from discovery.features.callers import store as s

NOW = 1_800_000_000


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[s.RecordStore]:
    store = s.RecordStore(tmp_path / s.FILE_NAME)
    yield store
    await store.close()


def create_record(node: str, size: int = 1) -> r.Record:
    tags = (r.digest(f"{node}{number}") * 2 + r.digest(f"{number}{node}") for number in range(size))
    return r.Record(node, NOW, tuple(r.Entry("web", "dns", tag, count=1, first=NOW, last=NOW, is_known=True) for tag in tags))


async def read_sizes(store: s.RecordStore) -> dict[str, int]:
    return {record.node: len(record.entries) for record in map(r.decode, await store.load())}


async def test_full_file_takes_smaller_records_and_then_refuses_more(
    store: s.RecordStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(s, "MAX_BYTES", 128 << 10)

    async def fill() -> None:
        for number in range(100):
            await store.put_report(create_record(f"n{number}", 200), NOW)

    with pytest.raises(s.StoreUnavailable, match="full"):
        await fill()
    sizes = await read_sizes(store)
    assert (store.is_behind, sizes["n0"], min(sizes.values())) == (True, 200, 67)
    await store.put_report(create_record("late"), NOW + r.RETENTION_SECONDS + 1)
    assert (store.is_behind, list(await read_sizes(store))) == (False, ["late"])
    await store.close()
    assert (tmp_path / s.FILE_NAME).stat().st_size <= s.MAX_BYTES


async def test_file_with_a_corrupt_record_is_replaced(store: s.RecordStore, tmp_path: Path) -> None:
    await store.put_report(create_record("n1"), NOW)
    before = store.id
    await store.run(lambda connection: connection.execute("UPDATE records SET record = x'00'").close())
    with pytest.raises(s.StoreUnavailable, match="corrupt"):
        await read_sizes(store)
    await store.put_report(create_record("n2"), NOW)
    assert (await read_sizes(store), store.id == before) == ({"n2": 1}, False)


async def test_file_of_a_later_release_remains(store: s.RecordStore, tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / s.FILE_NAME)) as connection:
        connection.execute("PRAGMA user_version = 2")
    for _ in range(2):
        with pytest.raises(s.StoreUnavailable, match="format 2"):
            await store.put_report(create_record("n1"), NOW)


async def test_copies_arrive_in_pages_and_do_not_return(store: s.RecordStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(s, "_PAGE_BYTES", 200)
    for number in range(9):
        await store.put_report(create_record(f"n{number}"), NOW)
    other, pages = s.RecordStore(None), [s.Page([], 0, has_more=True)]
    while pages[-1].has_more:
        pages.append(await store.read_changes(pages[-1].end))
        await other.put_copies([b"damaged", *pages[-1].records], NOW)
    assert len(pages) > 3
    assert await read_sizes(other) == await read_sizes(store)
    await store.put_copies((await other.read_changes(0)).records, NOW)
    assert (await store.read_changes(pages[-1].end)).records == []
    await other.run(sqlite3.Connection.close)


async def test_only_a_report_with_lookups_is_urgent(store: s.RecordStore) -> None:
    results = [await store.put_report(create_record("n1", size), NOW + 180 * step) for step, size in enumerate((1, 1, 2, 0))]
    assert list(map(bool, results)) == [True, False, True, False]
