"""Division of the connections among tokens and addresses."""

from collections.abc import Iterable
from contextlib import suppress

from discovery.features.sql.errors import SqlError
from discovery.features.sql.process.admission import Place, admit


def connect(taken: list[Place], places: Iterable[Place], *, is_operator: bool = False) -> int:
    """Try to add each place, and return how many were admitted."""
    before = len(taken)
    for place in places:
        with suppress(SqlError):
            taken.append(admit(place, taken, 100, is_operator=is_operator))
    return len(taken) - before


def test_token_and_address_leave_connections_for_others() -> None:
    taken: list[Place] = []
    assert connect(taken, [Place("a", "first")] * 100) == 50
    assert connect(taken, [Place("b", "first")]) == 0
    assert connect(taken, [Place("a", "second")] * 100) == 25
    assert connect(taken, [Place("b", "third")] * 100) == 15
    assert connect(taken, [Place("a", "first")] * 100, is_operator=True) == 5
    assert connect(taken, [Place("a", "operator")] * 100, is_operator=True) == 5
    assert connect(taken, [Place("c", "late")], is_operator=True) == 0


def test_many_tokens_leave_tables_for_others() -> None:
    taken: list[Place] = []
    assert connect(taken, (Place("a", f"a{n}") for n in range(20))) == 12
    assert connect(taken, (Place("b", f"b{n}") for n in range(20))) == 2
    assert connect(taken, (Place("a", f"o{n}") for n in range(20)), is_operator=True) == 2
    assert connect(taken, [Place("a", "a0")]) == 1


def test_only_addresses_are_limited_without_acls() -> None:
    taken: list[Place] = []
    assert [connect(taken, [Place(address, "")] * 100) for address in "abc"] == [75, 25, 0]
