"""Regular expressions from clients: Go's syntax and error messages, linear time."""

import pytest

from discovery.syntax.regular_expressions import MAX_LENGTH, InvalidPattern, PatternBudget, compile_pattern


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
    assert compile_pattern(r"\pL{200}", is_stored=True).search("ä" * 200) is not None
    with pytest.raises(InvalidPattern, match="too large"):
        compile_pattern(r"\pL{200}")


@pytest.mark.parametrize(
    "pattern", [r"^\pL{1,63}$", r"(?i)^[\p{L}\pN_-]{1,64}$", r"^\pL{1,30}-?\pL{0,30}$", r"^[^/]{1,1000}/?.{0,1000}$"]
)
def test_short_ordinary_pattern_fits_the_budget_of_a_request(pattern: str) -> None:
    budget = PatternBudget()
    assert budget.compile(pattern).search("größe")
    with pytest.raises(InvalidPattern, match="too large together"):
        [budget.compile(pattern) for _ in range(3)]


@pytest.mark.parametrize("atom", ["a", "[a]", "[]a]", "[[:alpha:]]", r"\d", r"\x{61}", r"\p{Ogham}", r"[^\pL\W]", "(a|b)"])
@pytest.mark.parametrize("frame", ["%s", r"\Q[\E%s]", r"\[%s]", r"\\%s"])
def test_repeats_that_take_quadratic_time_are_too_large(atom: str, frame: str) -> None:
    with pytest.raises(InvalidPattern, match="too large"):
        compile_pattern(frame % (f"{atom}{{0,1000}}" * 8))
