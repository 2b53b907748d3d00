"""Parsing and formatting of durations."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.syntax.duration import Duration, InvalidDuration

SECOND = 10**9


@pytest.mark.parametrize(
    ("text", "nanoseconds"),
    [
        ("0", 0),
        ("-0", 0),
        ("0s", 0),
        ("10s", 10 * SECOND),
        ("+1m30s", 90 * SECOND),
        ("-1.5h", -5400 * SECOND),
        ("300ms", 300 * 10**6),
        ("2us", 2000),
        ("2µs", 2000),
        ("2μs", 2000),
        ("7ns", 7),
        (".5s", SECOND // 2),
        ("1.s", SECOND),
        ("1h1h", 7200 * SECOND),
        ("0.1234567891s", 123_456_789),
        ("0.3" + "0" * 60 + "s", 3 * SECOND // 10),
        ("0" * 62 + "1s", SECOND),
        ("2562047h47m16.854775807s", 2**63 - 1),
        ("-2562047h47m16.854775808s", -(2**63)),
    ],
)
def test_parse_returns_nanoseconds(text: str, nanoseconds: int) -> None:
    assert Duration.parse(text) == nanoseconds


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", 'invalid duration ""'),
        ("-", 'invalid duration "-"'),
        ("x", 'invalid duration "x"'),
        ("s", 'invalid duration "s"'),
        (".s", 'invalid duration ".s"'),
        ("1s ", 'unknown unit "s " in duration "1s "'),
        (" 1s", 'invalid duration " 1s"'),
        ("10", 'missing unit in duration "10"'),
        ("1h5", 'missing unit in duration "1h5"'),
        ("1d", 'unknown unit "d" in duration "1d"'),
        ("1S", 'unknown unit "S" in duration "1S"'),
        ("2562047h47m16.854775808s", 'invalid duration "2562047h47m16.854775808s"'),
        ("99999999999h", 'invalid duration "99999999999h"'),
        ("9" * 63 + "s", f'invalid duration "{"9" * 63}s"'),
        ("\u0663s", 'invalid duration "\u0663s"'),
        ("1" * 60 + "..", f'invalid duration "{"1" * 60}.."'),
    ],
)
def test_parse_rejects_invalid_text_with_go_message(text: str, message: str) -> None:
    with pytest.raises(InvalidDuration) as error:
        Duration.parse(text)
    assert str(error.value) == f"time: {message}"


@given(st.sampled_from(["0s", "0", "9", "1ns", ".", "µ"]), st.integers(65, 100_000))
def test_parse_refuses_a_long_text_without_repeating_it(part: str, count: int) -> None:
    text = part * count + "1s"
    with pytest.raises(InvalidDuration) as error:
        Duration.parse(text)
    assert str(error.value) == f"the duration has {len(text)} characters, and the limit is 64"


@pytest.mark.parametrize(
    ("nanoseconds", "text"),
    [
        (0, "0s"),
        (1, "1ns"),
        (1100, "1.1µs"),
        (2_200_000, "2.2ms"),
        (SECOND, "1s"),
        (3_300_000_000, "3.3s"),
        (60 * SECOND, "1m0s"),
        (3600 * SECOND, "1h0m0s"),
        (-5400 * SECOND, "-1h30m0s"),
        (2**63 - 1, "2562047h47m16.854775807s"),
    ],
)
def test_str_formats_like_go(nanoseconds: int, text: str) -> None:
    assert str(Duration(nanoseconds)) == repr(Duration(nanoseconds)) == text


@given(st.integers(-(2**63), 2**63 - 1))
def test_parse_reads_formatted_text(nanoseconds: int) -> None:
    assert Duration.parse(str(Duration(nanoseconds))) == nanoseconds


def test_conversion_from_and_to_seconds() -> None:
    assert Duration.from_seconds(0.25) == 250_000_000
    assert Duration(1_500_000_000).seconds == 1.5
