"""A full history trims the writers that have filled it, in every table and at both limits."""

import random
import sqlite3
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.features.history import records as r
from discovery.features.history import tables
from discovery.features.history.store import HistoryStore
from tests.features.history.files import MIB, File, check


def build_check(group: str, item: str, action: str, text: str) -> r.Row:
    return replace(check(item, action=action, output=text), service=group, service_id=item)


def build_instance(group: str, item: str, action: str, text: str) -> r.Row:
    row = r.CatalogRow(state_index=1, action=action, kind="service", node="n", service=group, service_id=item)
    return replace(row, author_description=text)


def build_key(group: str, item: str, action: str, text: str) -> r.Row:
    return r.KeyRow(state_index=1, action=action, key=f"{group}/{item}", value=text.encode())


def build_object(group: str, item: str, action: str, text: str) -> r.Row:
    return r.ObjectRow(state_index=1, action=action, kind=group, name=item, author_description=text)


BUILDERS = {r.CHECKS: build_check, r.CATALOG: build_instance, r.KV: build_key, r.OBJECTS: build_object}
FLOODS: dict[str, Callable[[int], tuple[str, str, str]]] = {
    "one item": lambda _: ("web", "web", r.MODIFIED),
    "item of the same group": lambda _: ("db", "replica", r.MODIFIED),
    "short-lived items": lambda number: ("web", f"web{number // 2}", r.DELETED if number % 2 else r.CREATED),
    "many groups": lambda number: (f"web{number % 120}", f"web{number % 120}", r.MODIFIED),
}


def store(file: File, rows: list[r.Row]) -> None:
    file.writer._add_differences(rows, file.advance().now)


@pytest.mark.parametrize("flood", FLOODS)
@pytest.mark.parametrize("table", BUILDERS)
@pytest.mark.parametrize("limit", ["max_rows", "max_bytes"])
def test_flood_leaves_the_changes_of_a_quiet_item(file: File, limit: str, table: str, flood: str) -> None:
    file.start(**{limit: 900 if limit == "max_rows" else 8 * MIB})
    for build in BUILDERS.values():
        for number in range(4):
            store(file, [replace(build("db", "db", r.MODIFIED, str(number)), author_agent="quiet")])
    text = "x" * (1 if limit == "max_rows" else 8000)
    for start in range(0, 1100, 50):
        store(file, [BUILDERS[table](*FLOODS[flood](number), text) for number in range(start, start + 50)])
    for each in r.TABLES:
        assert file.select(f"count(*) FROM {each} WHERE author_agent = 'quiet'") == [(4,)]
    assert file.select(f"count(*) BETWEEN 500 AND 1000, max(id) FROM {table}") == [(1, 1104)]
    assert file.select("DISTINCT tables FROM gaps") == [(table,)]


def test_current_states_do_not_make_a_table_the_largest_writer(file: File) -> None:
    file.start(max_rows=300)
    store(file, [build_instance("db", str(number % 200), r.MODIFIED, "") for number in range(205)])
    for _ in range(20):
        store(file, [build_check("web", "web", r.MODIFIED, "")] * 10)
    assert file.select("count(*) FROM catalog") == [(205,)]


@pytest.mark.parametrize("seed", range(3))
def test_every_removed_row_is_within_a_gap(file: File, seed: int) -> None:
    rng = random.Random(seed)
    file.start(max_rows=60)
    seen = set()
    for _ in range(300):
        table = rng.choice(r.TABLES)
        group, item = (str(int(rng.expovariate(0.7))) for _ in range(2))
        store(file, [BUILDERS[table](group, group + item, rng.choice([r.MODIFIED, r.MODIFIED, r.DELETED]), "")])
        seen.add((table, file.now))
    for table, time in seen:
        gap = f"1 FROM gaps WHERE tables = '{table}' AND {time} BETWEEN start_time AND end_time"
        assert file.select(f"1 FROM {table} WHERE time = {time}") or file.select(gap)
    for table in r.TABLES:
        expected = file.select(f"3 * count(*), 3 * total(bytes) FROM {table} WHERE ended < {tables.FOREVER}")
        assert file.select(f"total(rows), total(bytes) FROM {table}_writers") == expected


async def test_rows_from_an_earlier_release_count_for_their_writer(tmp_path: Path) -> None:
    path = tmp_path / "history.db"
    connection = sqlite3.connect(path, isolation_level=None)
    connection.executescript(tables.build_script())
    rows = [build_check(name, name, r.MODIFIED, "") for name in ["db"] * 4 + ["web"] * 100]
    tables.insert(connection, r.CHECKS, [replace(row, time=tables.FOREVER - 200 + at) for at, row in enumerate(rows)])
    connection.close()
    history = HistoryStore(path)
    file = File(path, await history.run(lambda connection: connection))
    file.start(max_rows=20)
    assert file.select("service, count(*) FROM checks GROUP BY 1") == [("db", 4), ("web", 16)]
    await history.close()
