"""Sessions in other time zones than UTC have the results of PostgreSQL, or an error."""

from collections.abc import Iterator
from itertools import zip_longest
from typing import Any

import psycopg
import pytest

from tests.framework.features.sql.agents import SqlAgent

from .sessions import observe

Pair = tuple[psycopg.Connection[Any], psycopg.Connection[Any]]

CHANGES = {
    "europe/berlin": ("2024-03-31 01:00Z", "2024-10-27 01:00Z", "1893-03-31 23:00Z"),
    # The clocks skipped and repeated midnight.
    "America/Sao_Paulo": ("2017-10-15 03:00Z", "2018-02-18 02:00Z"),
    # The clocks change by half an hour.
    "Australia/Lord_Howe": ("2024-04-06 15:00Z", "2024-10-05 15:30Z"),
    "gmt-05:45": ("2024-12-31 18:15Z",),
    "GMT+03:30": ("2024-02-29 03:30Z",),
    "UTC": ("2024-03-31 00:00Z",),
}
"""Moments around which each zone is tested."""
TIMES = """(SELECT t, (t AT TIME ZONE 'UTC') AS l, t::date AS d, i FROM (
    SELECT c + a * interval '24 hours' + b * interval '20 minutes 0.25 seconds' AS t,
        make_interval(0, b % 2, 0, -a, b % 3) AS i
    FROM unnest(ARRAY[{}]::timestamptz[]) c, unnest(ARRAY[-31, -1, 0, 1]) a, generate_series(-10, 10) b
    UNION ALL SELECT NULL, NULL) moments) times"""
"""Rows with a `timestamptz`, a `timestamp`, a `date` and an `interval`."""
EXPRESSIONS = (
    "t::text, t || '', concat(t), ARRAY[t]::text, to_json(t), to_jsonb(l), json_build_object('a', ARRAY[t]), format('%s', t)",
    "t::timestamp, l::timestamptz, d::timestamptz, date(t), date(l), date(d), t > l, t = d, coalesce(l, t), t - l, t - d",
    "l::text::timestamptz, d::text::timestamptz, (l || '-03')::timestamptz, (l || 'Z')::timestamptz, (l || '+09')::date",
    "t + interval '1 day', t - interval '1 day', interval '1 month' + t, t + '1 month -1 day 1 hour', t + '24 hours', l + i",
    "t + i, t - i, t + NULL::interval, d + i",
    ", ".join(f"date_trunc('{unit}', t)" for unit in ("second", "minute", "hour", "day", "week", "month", "year")),
    "date_trunc('day', d), date_trunc('hour', l), date_trunc('day', t, 'Asia/Tokyo'), date_bin('1 day', t, '2001-01-01')",
    ", ".join(f"extract({unit} FROM t)" for unit in ("epoch", "second", "minute", "hour", "day", "dow", "week", "year")),
    "date_part('hour', t), date_part('epoch', d), date_part('hour', d), extract(epoch FROM d), extract(epoch FROM l)",
    "to_char(t, 'YYYY-MM-DD HH24:MI:SS Dy'), to_char(l, 'HH24'), to_char(d, 'DD HH24')",
    "t AT TIME ZONE 'Asia/Tokyo', l AT TIME ZONE 'UTC', d AT TIME ZONE 'UTC', to_timestamp(floor(date_part('epoch', t)))",
    "age(t, '2020-01-31 12:00'), age(t, d - 1), age(t), age(l), age(d)",
    "count(*) OVER (ORDER BY t RANGE '24 hours' PRECEDING), count(*) OVER (ORDER BY l RANGE '1 day' PRECEDING), min(t) OVER ()",
)
QUERIES = (
    *(f"SELECT t, d, {each} FROM {TIMES} ORDER BY 1" for each in EXPRESSIONS),
    f"SELECT date_trunc('day', t) + interval '1 day', count(*) FROM {TIMES} GROUP BY date_trunc('day', t) ORDER BY 1",
    f"SELECT t, generate_series(t, t + '2 hours', '1 hour') FROM {TIMES} ORDER BY 1, 2",
    """SELECT timestamptz '2024-03-31 02:30', timestamptz '2024-10-27 02:30', timestamptz '2017-10-15', timestamptz 'epoch',
    timestamptz '2024-01-01 10:00+03', '{{2024-07-01}}'::timestamptz[]::text, date('2024-01-01 23:30Z'), timestamp 'epoch'""",
    """SELECT current_date, 'today'::timestamptz, 'yesterday'::timestamp, 'tomorrow'::date, 'now'::date,
    'now'::timestamptz = now(), localtimestamp - (now() AT TIME ZONE 'UTC'), 'now'::timestamp = localtimestamp,
    current_setting('TimeZone')""",
    "SELECT * FROM generate_series(timestamptz '2024-03-29', '2024-10-29', '1 day')",
    f"SELECT generate_series((SELECT timestamptz '2017-01-01 12:00'), max(t), '1 month') FROM {TIMES}",
    "SELECT * FROM generate_series(date '2024-01-31', date '2025-01-01', '1 month')",
    "SELECT generate_series(timestamptz '2024-10-27 00:50Z', '2024-10-27 01:10Z', '1 day')",
    "SELECT generate_series(timestamptz '2024-10-29 01:10Z', '2024-10-27 00:50Z', '-1 day')",
    "SELECT * FROM generate_series(timestamptz '2024-10-27', '2024-10-28', '1 hour')",
)


@pytest.fixture
def pair(sql_agent: SqlAgent, postgres: str) -> Iterator[Pair]:
    with sql_agent.connect() as ours, psycopg.connect(postgres, autocommit=True) as reference:
        yield ours, reference


def read_raw(connection: psycopg.Connection[Any], text: str, *parameters: bytes, is_binary: bool = False) -> list[object]:
    """Return the error, the types of the columns, and the rows as the server has sent them."""
    result = connection.pgconn.exec_params(text.encode(), parameters, result_format=is_binary)
    columns = range(result.nfields)
    rows = [[result.get_value(row, column) for column in columns] for row in range(result.ntuples)]
    return [(result.error_message, [result.ftype(column) for column in columns]), *rows]


@pytest.mark.long
@pytest.mark.parametrize("zone", CHANGES)
def test_results_equal_those_of_postgresql(pair: Pair, zone: str) -> None:
    ours, reference = pair
    for connection in pair:
        connection.execute(f"SET TIME ZONE '{zone}'".encode())
    assert ours.info.parameter_status("TimeZone") == reference.info.parameter_status("TimeZone")
    differences = {}
    for template in QUERIES:
        text = template.format(", ".join(map(repr, CHANGES[zone])))
        # If midnight passes meanwhile, either of the two answers is right.
        before, found = read_raw(reference, text), read_raw(ours, text)
        assert len(before) > 1, before
        if found != before and found != read_raw(reference, text):
            differences[template[:80]] = next(rows for rows in zip_longest(found, before) if rows[0] != rows[1])
    assert not differences, "\n".join(map(str, differences.items()))


@pytest.mark.parametrize("is_binary", [False, True])
def test_parameters_without_an_offset_are_local_times(pair: Pair, is_binary: bool) -> None:
    text = "SELECT $1::timestamptz, $2::timestamptz + $3::interval, $4::timestamp::timestamptz, $5::text::timestamptz, date($6)"
    values = (b"2024-10-27 02:30", b"2024-03-30 12:00+05", b"1 day", b"2024-07-01 12:00+05", b"2024-07-01", b"2024-07-01 23:00Z")
    for connection in pair:
        connection.execute("SET timezone = 'Europe/Berlin'")
    ours, expected = (read_raw(each, text, *values, is_binary=is_binary) for each in pair)
    assert (ours, len(ours)) == (expected, 2)


def test_zone_is_part_of_the_transaction(pair: Pair) -> None:
    for text in ("BEGIN", "SET TIME ZONE 'Japan'", "SET LOCAL TIME ZONE 'CET'", "COMMIT", "SET TIME ZONE LOCAL"):
        ours, expected = ([observe(each, text), observe(each, "SELECT to_timestamp(0)::text AS t")] for each in pair)
        assert ours == expected, text


def test_zone_of_the_login_applies_to_writes_and_copy(sql_agent: SqlAgent) -> None:
    with sql_agent.connect(options="-c TimeZone=Asia/Kolkata") as connection:
        connection.execute("INSERT INTO kv (key, value) VALUES ('zones/a', to_timestamp(0))")
        with connection.cursor().copy("COPY (SELECT value, to_timestamp(0) FROM kv WHERE key = 'zones/a') TO STDOUT") as copy:
            assert list(copy.rows()) == [("1970-01-01 05:30:00+05:30",) * 2]
    with pytest.raises(psycopg.OperationalError, match='TimeZone "Mars/Olympus" is not supported'):
        sql_agent.connect(options="-c TimeZone=Mars/Olympus")


@pytest.mark.parametrize(
    "text",
    [
        "SET TIME ZONE -7",
        "SET TIME ZONE 'PST'",
        "SELECT extract(timezone FROM now())",
        "SELECT to_char(now(), 'TZ')",
        "SELECT count(*) OVER (ORDER BY now() RANGE '1 day' PRECEDING)",
        "SELECT generate_series(now(), now(), '1 day 1 hour')",
        "SELECT generate_series(timestamptz '2024-03-30 02:30', '2024-04-02', '1 day')",
        "SELECT age(timestamptz '2024-10-27 01:10Z', '2024-10-27 00:50Z')",
        "DECLARE c CURSOR FOR SELECT now(); SET TIME ZONE 'UTC'; FETCH c",
    ],
)
def test_what_would_differ_is_refused(sql_agent: SqlAgent, text: str) -> None:
    with sql_agent.connect(options="-c TimeZone=Europe/Berlin") as connection:
        assert observe(connection, text)[0] == "0A000"
