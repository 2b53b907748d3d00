"""All types by their numbers in `pg_type`: those of `SqlType`, and further ones that drivers declare for parameters."""

import struct
from collections.abc import Callable, Mapping
from typing import Any, Final

from ...errors import SqlError, State
from ...types import SqlType
from ..messages import encode_text
from . import intervals, networks, numbers, strings, times
from .arrays import create_array
from .codec import Codec

_UNDECLARED: Final = (0, 705)
"""No type, and `unknown`."""
_TIME_TYPES: Final = (SqlType.DATE, SqlType.TIMESTAMP, SqlType.TIMESTAMPTZ, SqlType.INTERVAL)
_CODECS: Final[Mapping[SqlType, Codec]] = {
    SqlType.BOOL: strings.BOOL,
    SqlType.BYTEA: strings.BYTEA,
    SqlType.TEXT: strings.TEXT,
    SqlType.JSON: strings.JSON,
    SqlType.JSONB: strings.JSONB,
    SqlType.INET: networks.INET,
    SqlType.CIDR: networks.CIDR,
    SqlType.INT2: numbers.INT2,
    SqlType.INT4: numbers.INT4,
    SqlType.INT8: numbers.INT8,
    SqlType.FLOAT4: numbers.FLOAT4,
    SqlType.FLOAT8: numbers.FLOAT8,
    SqlType.NUMERIC: numbers.NUMERIC,
    SqlType.DATE: times.DATE,
    SqlType.TIMESTAMP: times.TIMESTAMP,
    SqlType.TIMESTAMPTZ: times.TIMESTAMPTZ,
    SqlType.INTERVAL: intervals.INTERVAL,
    SqlType.INT4_ARRAY: create_array(numbers.INT4, SqlType.INT4),
    SqlType.INT8_ARRAY: create_array(numbers.INT8, SqlType.INT8),
    SqlType.OID_ARRAY: create_array(numbers.OID, 26),
    SqlType.TEXT_ARRAY: create_array(strings.TEXT, SqlType.TEXT),
}
_PARAMETER_TYPES: Final[Mapping[int, tuple[SqlType, Codec]]] = {
    **{int(sql_type): (sql_type, codec) for sql_type, codec in _CODECS.items()},
    18: (SqlType.TEXT, strings.TEXT),  # "char"
    19: (SqlType.TEXT, strings.TEXT),  # name
    26: (SqlType.INT8, numbers.OID),
    1003: (SqlType.TEXT_ARRAY, create_array(strings.TEXT, 19)),
    1005: (SqlType.INT4_ARRAY, create_array(numbers.INT2, SqlType.INT2)),
    1014: (SqlType.TEXT_ARRAY, create_array(strings.TEXT, 1042)),
    1015: (SqlType.TEXT_ARRAY, create_array(strings.TEXT, 1043)),
    1028: (SqlType.INT8_ARRAY, create_array(numbers.OID, 26)),
    1042: (SqlType.TEXT, strings.TEXT),  # character
    1043: (SqlType.TEXT, strings.TEXT),  # varchar
    2950: (SqlType.TEXT, strings.UUID),
    2951: (SqlType.TEXT_ARRAY, create_array(strings.UUID, 2950)),
}
"""The type that the statement sees, and the format in which the client sends the value."""


def find_declared_type(number: int) -> SqlType | None:
    """Return the type of a parameter, or None if the server must infer it. Raise `SqlError` for an unsupported type."""
    if number in _UNDECLARED:
        return None
    if number not in _PARAMETER_TYPES:
        raise SqlError(
            State.FEATURE_NOT_SUPPORTED, f"parameters of the type with OID {number} are not supported", "Pass the value as text."
        )
    return _PARAMETER_TYPES[number][0]


def decode_parameter(number: int, data: bytes | None, is_binary: bool) -> object:
    """Return the value of a parameter, as `SqlType` describes it. Raise `SqlError` if it is invalid."""
    if data is None:
        return None
    sql_type, codec = _PARAMETER_TYPES[number]
    try:
        return codec.unpack(data) if is_binary else codec.parse(strings.unpack_text(data))
    except ArithmeticError:
        state = State.DATETIME_FIELD_OVERFLOW if sql_type in _TIME_TYPES else State.NUMERIC_VALUE_OUT_OF_RANGE
        raise SqlError(state, f"a parameter is out of range for type {codec.name}") from None
    except ValueError, struct.error, RecursionError:
        if is_binary:
            raise SqlError(State.INVALID_BINARY_REPRESENTATION, f"incorrect binary data format for type {codec.name}") from None
        shown = data[:200].decode(errors="ignore")
        state = State.INVALID_DATETIME_FORMAT if sql_type in _TIME_TYPES else State.INVALID_TEXT_REPRESENTATION
        raise SqlError(state, f'invalid input syntax for type {codec.name}: "{shown}"') from None


def get_formatter(sql_type: SqlType) -> Callable[[Any], str]:
    """Return the function that writes a value other than NULL as PostgreSQL does."""
    return _CODECS[sql_type].format


def create_encoder(sql_type: SqlType, is_binary: bool) -> Callable[[Any], bytes]:
    """Return the function that encodes a value other than NULL for a row."""
    codec = _CODECS[sql_type]
    return codec.pack if is_binary else lambda value: encode_text(codec.format(value))
