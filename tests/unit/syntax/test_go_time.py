"""Tests of the encoding of `time.Time`, with captured bytes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.syntax.timestamp import Timestamp
from tests.unit.wire import vectors as v


def test_zero_time_equals_captured_bytes() -> None:
    assert Timestamp().to_go() == v.R6_ZERO
    assert Timestamp.from_go(v.R6_ZERO) == 0


def test_captured_time_is_decoded_and_encoded() -> None:
    time = Timestamp.from_go(v.R6_REAL)
    assert time == (int(v.R6_REAL[1:9].hex(), 16) - 62_135_596_800) * 10**9 + 0x0D9667EE
    assert time.to_go()[:13] == v.R6_REAL[:13]


@given(st.integers(-(2**62), 2**62))
def test_times_survive_encoding(nanoseconds: int) -> None:
    assert Timestamp.from_go(Timestamp(nanoseconds).to_go()) == nanoseconds


@pytest.mark.parametrize("data", [b"", b"\x01", v.R6_ZERO + b"\x00", b"\x03" + v.R6_ZERO[1:], b"\x02" + v.R6_ZERO[1:]])
def test_invalid_time_is_refused(data: bytes) -> None:
    with pytest.raises(ValueError, match="invalid time"):
        Timestamp.from_go(data)
