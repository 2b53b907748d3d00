"""psycopg 3, with TLS and ACLs."""

import json
from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import psycopg
import pytest
from psycopg import errors
from psycopg.rows import TupleRow
from psycopg.types.json import Json, Jsonb

from .conftest import Account

Connection = psycopg.Connection[TupleRow]
VALUES = [
    True, 1, 70_000, 2**40, 1.5, Decimal("-12.50"), "é'\\", b"\0\xff", date(2024, 2, 29), datetime(2024, 1, 2, 3, 4, 5, 6),
    datetime(2024, 1, 2, 3, tzinfo=timezone(timedelta(hours=-5))), timedelta(days=-1, microseconds=5), [1, None], [2**40], None,
]  # fmt: skip


@pytest.fixture
def connection(account: Account) -> Iterator[Connection]:
    with account.agent.connect(account.token) as opened:
        assert opened.pgconn.ssl_in_use
        yield opened


@pytest.mark.parametrize("placeholder", ["%t", "%b"])
@pytest.mark.parametrize("binary", [False, True])
def test_parameters_return_unchanged(connection: Connection, placeholder: str, binary: bool) -> None:
    values = [*VALUES, Json({"a": [1]}), Jsonb({"a": None}), UUID(int=1)]
    row = connection.execute(f"SELECT {', '.join([placeholder] * len(values))}".encode(), values, binary=binary).fetchone()
    assert row == (*VALUES, {"a": [1]}, {"a": None}, str(UUID(int=1)))


@pytest.mark.parametrize("binary", [False, True])
def test_prepared_query_returns_what_the_token_may_read(account: Account, connection: Connection, binary: bool) -> None:
    statement = """SELECT i.service, i.tags, i.meta, c.output, c.status_since
        FROM instances i JOIN checks c ON c.service_id = i.id WHERE i.port = %s AND i.status = ANY(%s)"""
    for port in (8001, 8002, 8003):
        (row,) = connection.execute(statement, [port, ["passing"]], prepare=True, binary=binary)
        assert row[:4] == (account.name, ["a", "b c"], {"zone": "é"}, "a\ufffdb")
        assert datetime(2020, 1, 1, tzinfo=UTC) < row[4]
    assert not connection.execute(statement, [8004, ["passing"]], prepare=True).fetchall()


def test_cache_of_statements_survives_eviction_and_rollback(connection: Connection) -> None:
    connection.autocommit, connection.prepared_max = False, 2
    for number in (1, 2, 3, 1, 2):
        assert connection.execute(f"SELECT {number}".encode(), prepare=True).fetchone() == (number,)
    with pytest.raises(errors.UndefinedTable):
        connection.execute("SELECT * FROM missing")
    with pytest.raises(errors.InFailedSqlTransaction):
        connection.execute("SELECT 2", prepare=True)
    connection.rollback()
    assert connection.execute("SELECT 2", prepare=True).fetchone() == (2,)


def test_executemany_writes_all_keys_or_none(account: Account, connection: Connection) -> None:
    prefix, insert = f"{account.prefix}many/", "INSERT INTO kv (key, value, flags) VALUES (%s, %s, %s)"
    cursor = connection.cursor()
    cursor.executemany(insert, [(f"{prefix}{number}", "v", number) for number in range(7)])
    assert cursor.rowcount == 7
    with pytest.raises(errors.UniqueViolation):
        cursor.executemany(insert, [(f"{prefix}new", "v", 1), (f"{prefix}0", "v", 1)])
    with pytest.raises(errors.InsufficientPrivilege):
        cursor.executemany(insert, [(f"{prefix}new", "v", 1), ("forbidden", "v", 1)])
    assert cursor.execute("SELECT count(*), sum(flags) FROM kv WHERE key LIKE %s", [f"{prefix}%"]).fetchone() == (7, 21)


def test_pipeline_continues_after_an_error_and_sync(connection: Connection) -> None:
    with connection.pipeline() as pipeline:
        cursors = [connection.execute("SELECT %s + 1", [number]) for number in range(3)]
        assert [cursor.fetchone() for cursor in cursors] == [(1,), (2,), (3,)]
        connection.execute("INSERT INTO kv (key, value) VALUES ('forbidden', '')")
        with pytest.raises(errors.InsufficientPrivilege):
            pipeline.sync()
        assert connection.execute("SELECT 4").fetchone() == (4,)


def test_idle_connection_receives_notifications(account: Account, connection: Connection) -> None:
    channel = f"kv:{account.prefix}listen/"
    connection.execute(f'LISTEN "{channel}"'.encode())
    account.agent.http("PUT", f"/v1/kv/{account.prefix}listen/a", "secret")
    (notification,) = connection.notifies(stop_after=1)
    assert notification.channel == channel
    assert f"{account.prefix}listen/a" in json.loads(notification.payload).values()


def test_warnings_and_changed_settings_reach_the_client(connection: Connection) -> None:
    severities: list[str | None] = []
    connection.add_notice_handler(lambda notice: severities.append(notice.severity))
    connection.execute("COMMIT")
    connection.execute("SET application_name = 'report'")
    assert (severities, connection.info.parameter_status("application_name")) == (["WARNING"], "report")


def test_client_of_protocol_3_2_continues_with_3_0(account: Account) -> None:
    with account.agent.connect(account.token, max_protocol_version="3.2") as connection:
        assert (connection.info.full_protocol_version, connection.execute("SELECT 1").fetchone()) == (30000, (1,))


def test_copy_is_refused_and_the_connection_remains_usable(connection: Connection) -> None:
    with pytest.raises(errors.FeatureNotSupported), connection.cursor().copy("COPY kv FROM STDIN"):
        pass
    assert sum(row[0] for row in connection.cursor().stream("SELECT * FROM generate_series(1, 20000)")) == 200_010_000
