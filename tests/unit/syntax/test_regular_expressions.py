"""Regular expressions from clients: Go's syntax and error messages, linear time."""

import pytest

from discovery.syntax.regular_expressions import MAX_LENGTH, InvalidPattern, compile_pattern


@pytest.mark.parametrize(
    ("pattern", "message"),
    [
        ("[", "missing closing ]: `[`"),
        ("(", "missing closing ): `(`"),
        (")", "unexpected ): `)`"),
        ("*", "missing argument to repetition operator: `*`"),
        ("a**", "invalid nested repetition operator: `**`"),
        ("\\", "trailing backslash at end of expression: ``"),
        (r"\q", r"invalid escape sequence: `\q`"),
        ("(?=a)", "invalid or unsupported Perl syntax: `(?=`"),
        ("(?P<n", "invalid named capture: `(?P<n`"),
        ("[z-a]", "invalid character class range: `z-a`"),
        ("a{1001}", "invalid repeat count: `{1001}`"),
        ("a" * (MAX_LENGTH + 1), f"longer than {MAX_LENGTH} characters"),
    ],
)
def test_invalid_pattern_raises_go_message(pattern: str, message: str) -> None:
    with pytest.raises(InvalidPattern) as error:
        compile_pattern(pattern)
    assert str(error.value) == f"error parsing regexp: {message}"


def test_search_finds_match_at_any_position() -> None:
    assert compile_pattern("b+").search("abbc") is not None
    assert compile_pattern("^b").search("abbc") is None
    assert compile_pattern("ü").search("fünf") is not None


def test_search_takes_linear_time() -> None:
    assert compile_pattern("(a|aa)+$").search("a" * 20_000 + "b") is None


def test_large_pattern_is_accepted_only_if_stored() -> None:
    assert compile_pattern(r"\pL{20}", is_stored=True).search("ä" * 20) is not None
    with pytest.raises(InvalidPattern, match="too large"):
        compile_pattern(r"\pL{20}")
