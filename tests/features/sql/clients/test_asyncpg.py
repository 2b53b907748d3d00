"""asyncpg, with TLS and ACLs. It uses only binary formats, and depends on the types that the server infers for parameters."""

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import asyncpg
import pytest

from tests.framework.features.sql.agents import SQL_PORT

from .conftest import Account


@pytest.fixture
async def pool(account: Account) -> AsyncIterator[asyncpg.Pool]:
    assert account.agent.ca
    context = account.agent.ca.create_context()
    # asyncpg cannot connect to an address and verify a different name.
    context.check_hostname = False
    url = f"postgresql://test:{account.token}@{account.agent.address}:{SQL_PORT}/discovery"
    async with asyncpg.create_pool(url, ssl=context, min_size=1, max_size=1) as created:
        yield created


async def test_types_of_parameters_are_inferred(account: Account, pool: asyncpg.Pool) -> None:
    statement = "SELECT port, tags FROM instances WHERE port > $1 AND service = $2 ORDER BY port LIMIT $3 OFFSET $4"
    assert [tuple(row) for row in await pool.fetch(statement, 8001, account.name, 1, 1)] == [(8003, ["a", "b c"])]
    statement = "SELECT count(*) FROM checks WHERE status_since > $1 AND status_since < now() + $2::interval AND status = ANY($3)"
    assert await pool.fetchval(statement, datetime(2020, 1, 1, tzinfo=UTC), timedelta(days=1), ["passing"]) == 3
    assert await pool.fetchval("SELECT $1::int + 1", 41) == 42


async def test_array_of_integers_is_a_parameter(pool: asyncpg.Pool) -> None:
    assert await pool.fetchval("SELECT count(*) FROM instances WHERE port = ANY($1)", [8001, 8003, 8004]) == 2


async def test_writes_report_their_rows(account: Account, pool: asyncpg.Pool) -> None:
    keys = [f"{account.prefix}write/{name}" for name in "ab"]
    await pool.executemany("INSERT INTO kv (key, data, flags) VALUES ($1, $2, $3)", [(key, b"\xff", 2**64 - 1) for key in keys])
    assert await pool.execute("UPDATE kv SET value = $1 WHERE key = $2", "v", keys[0]) == "UPDATE 1"
    row = await pool.fetchrow("DELETE FROM kv WHERE key = $1 RETURNING value, data, flags", keys[1])
    assert tuple(row) == (None, b"\xff", Decimal(2**64 - 1))
    assert await pool.fetchval("SELECT count(*) FROM kv WHERE key = ANY($1)", keys) == 1


async def test_cursors_are_read_alternately(pool: asyncpg.Pool) -> None:
    statement = "SELECT n FROM generate_series(1, $1::int) AS n"
    async with pool.acquire() as connection, connection.transaction():
        other = await connection.cursor(statement, 10)
        rows = [(row[0], (await other.fetchrow())[0]) async for row in connection.cursor(statement, 6, prefetch=2)]
        assert rows == [(number, number) for number in range(1, 7)]
        assert len(await other.fetch(100)) == 4


async def test_pool_resets_and_reuses_its_connection(pool: asyncpg.Pool) -> None:
    async with pool.acquire() as connection:
        process_id = connection.get_server_pid()
        await connection.execute("SET application_name = 'changed'")
    async with pool.acquire() as connection:
        assert (connection.get_server_pid(), await connection.fetchval("SHOW application_name")) == (process_id, "")


async def test_listener_sees_the_change_in_its_next_query(account: Account, pool: asyncpg.Pool) -> None:
    key, notified = f"{account.prefix}listen", asyncio.Event()

    def listen(*_arguments: object) -> None:
        notified.set()

    async with pool.acquire() as connection:
        await connection.add_listener(f"kv:{key}", listen)
        await asyncio.to_thread(account.agent.http, "PUT", f"/v1/kv/{key}", "v")
        await notified.wait()
        assert await connection.fetchval("SELECT key FROM kv WHERE key = $1", key) == key
        await connection.remove_listener(f"kv:{key}", listen)
