"""Formats of parameters and results, compared with those of a real PostgreSQL."""

import random
import struct
from collections.abc import Iterator

import psycopg
import pytest
from psycopg.pq import ExecStatus
from psycopg.pq.abc import PGconn

from discovery.features.sql.errors import SqlError
from discovery.features.sql.protocol.values.registry import create_encoder, decode_parameter, find_declared_type
from discovery.features.sql.types import SqlType

from .samples import DECLARED, INVALID, VALID


@pytest.fixture(scope="module")
def reference(postgres: str) -> Iterator[PGconn]:
    with psycopg.connect(postgres, autocommit=True) as connection:
        yield connection.pgconn


def echo(reference: PGconn, number: int, data: bytes, is_binary: bool, returns_binary: bool) -> bytes | None:
    """Return the value as PostgreSQL returns it, or None if it rejects the value."""
    result = reference.exec_params(b"SELECT $1", [data], [number], [is_binary], returns_binary)
    return result.get_value(0, 0) or b"" if result.status == ExecStatus.TUPLES_OK else None


def compare(reference: PGconn, number: int, data: bytes, is_binary: bool) -> None:
    value = decode_parameter(number, data, is_binary)
    for binary in (False, True):
        assert create_encoder(SqlType(number), binary)(value) == echo(reference, number, data, is_binary, binary), data


@pytest.mark.parametrize("sql_type", SqlType, ids=lambda each: each.name)
def test_values_are_read_and_written_as_by_postgresql(reference: PGconn, sql_type: SqlType) -> None:
    for text in VALID[sql_type]:
        compare(reference, sql_type, text.encode(), False)
        packed = echo(reference, sql_type, text.encode(), False, True)
        assert packed is not None
        compare(reference, sql_type, packed, True)


def test_random_numbers_and_intervals_are_written_as_by_postgresql(reference: PGconn) -> None:
    generator = random.Random(1)
    for _ in range(200):
        number = generator.uniform(-1, 1) * 10 ** generator.randint(-9, 7)
        compare(reference, SqlType.FLOAT4, struct.pack("!f", number), True)
        compare(reference, SqlType.FLOAT8, struct.pack("!d", number * 10 ** generator.randint(-9, 8)), True)
        compare(reference, SqlType.NUMERIC, f"{number:.{generator.randint(0, 12)}f}".encode(), False)
        parts = [generator.randint(-limit, limit) * generator.randint(0, 1) for limit in (10**12, 2, 26)]
        compare(reference, SqlType.INTERVAL, struct.pack("!qii", *parts), True)


@pytest.mark.parametrize("number", DECLARED)
def test_declared_types_become_the_nearest_supported_type(reference: PGconn, number: int) -> None:
    sql_type = find_declared_type(number)
    assert sql_type
    for text in DECLARED[number]:
        expected = echo(reference, number, text.encode(), False, False)
        for data, is_binary in ((text.encode(), False), (echo(reference, number, text.encode(), False, True), True)):
            assert create_encoder(sql_type, False)(decode_parameter(number, data, is_binary)) == expected


@pytest.mark.parametrize("number", INVALID)
def test_values_that_postgresql_refuses_are_refused(reference: PGconn, number: int) -> None:
    for text in INVALID[number]:
        assert echo(reference, number, text.encode(), False, False) is None, text
        with pytest.raises(SqlError) as caught:
            decode_parameter(number, text.encode(), False)
        assert caught.value.state.startswith("22")


@pytest.mark.parametrize("sql_type", [SqlType.DATE, SqlType.TIMESTAMP, SqlType.TIMESTAMPTZ])
@pytest.mark.parametrize("text", [b"infinity", b"-infinity", b"0001-01-01 BC"])
def test_times_that_python_is_missing_are_refused_and_not_replaced(reference: PGconn, sql_type: SqlType, text: bytes) -> None:
    for data, is_binary in ((text, False), (echo(reference, sql_type, text, False, True), True)):
        with pytest.raises(SqlError) as caught:
            decode_parameter(sql_type, data, is_binary)
        assert caught.value.state == "22008"


@pytest.mark.parametrize("is_binary", [False, True])
def test_results_contain_neither_nul_nor_invalid_utf8(is_binary: bool) -> None:
    assert create_encoder(SqlType.TEXT, is_binary)("a\0b\udc80").decode() == "a\ufffdb?"
    assert "a\ufffdb".encode() in create_encoder(SqlType.TEXT_ARRAY, is_binary)(["a\0b"])


@pytest.mark.parametrize("data", [b"a\0", b"\xff"])
@pytest.mark.parametrize("is_binary", [False, True])
def test_text_parameter_with_nul_or_invalid_utf8_is_refused(data: bytes, is_binary: bool) -> None:
    with pytest.raises(SqlError, match="invalid byte sequence"):
        decode_parameter(SqlType.TEXT, data, is_binary)
