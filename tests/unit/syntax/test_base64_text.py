"""Base64 decoding: same results and error positions as Go's decoder."""

import base64
import re
from contextlib import nullcontext

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.syntax.base64_text import InvalidBase64, decode


@pytest.mark.parametrize(
    ("text", "position"),
    [
        ("A%AA", 1),
        ("AAA", 0),
        ("AAAAA", 4),
        ("AA==AA", 4),
        ("AA=A", 2),
        ("AA=", 3),
        ("AAAAA=AA", 5),
        ("AAAA====", 4),
        ("AAAAAA===", 8),
        ("AAAAAAAA=", 8),
        ("AAA=A", 4),
        ("=", 0),
        ("é", 0),
    ],
)
def test_decode_reports_position_of_first_invalid_byte(text: str, position: int) -> None:
    with pytest.raises(InvalidBase64, match=f"^illegal base64 data at input byte {position}$"):
        decode(text)


@given(st.binary(), st.integers(0, 40), st.sampled_from(["\n", "\r\n"]))
def test_decode_ignores_line_ends_at_any_position(data: bytes, position: int, end: str) -> None:
    text = base64.b64encode(data).decode()
    assert decode(text[:position] + end + text[position:]) == data


@given(st.text(alphabet="AB=\n%é", max_size=12))
def test_decode_accepts_only_well_formed_text(text: str) -> None:
    well_formed = re.fullmatch("(?:[AB]{4})*(?:[AB]{2}==|[AB]{3}=)?", text.replace("\n", ""))
    with nullcontext() if well_formed else pytest.raises(InvalidBase64) as error:
        decode(text)
    assert error is None or 0 <= int(str(error.value).rpartition(" ")[2]) <= len(text)
