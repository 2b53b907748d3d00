"""Base64 decoding: same results as Go's decoder."""

import base64
import re
from contextlib import nullcontext

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.syntax.base64_text import InvalidBase64, decode


@pytest.mark.parametrize(
    "text", ["A%AA", "AAA", "AAAAA", "AA==AA", "AA=A", "AA=", "AAAAA=AA", "AAAA====", "AAAAAA===", "AAAAAAAA=", "AAA=A", "=", "é"]
)
def test_decode_says_why_text_is_invalid(text: str) -> None:
    with pytest.raises(InvalidBase64, match=r"^illegal base64 data: \w"):
        decode(text)


@given(st.binary(), st.integers(0, 40), st.sampled_from(["\n", "\r\n"]))
def test_decode_ignores_line_ends_at_any_position(data: bytes, position: int, end: str) -> None:
    text = base64.b64encode(data).decode()
    assert decode(text[:position] + end + text[position:]) == data


@given(st.text(alphabet="AB=\n%é", max_size=12))
def test_decode_accepts_only_well_formed_text(text: str) -> None:
    well_formed = re.fullmatch("(?:[AB]{4})*(?:[AB]{2}==|[AB]{3}=)?", text.replace("\n", ""))
    with nullcontext() if well_formed else pytest.raises(InvalidBase64):
        decode(text)
