"""Intentions: precedence, matching and validation (reference: HTTP API 16.3)."""

import pytest

from discovery.features.mesh.schema import Intention, IntentionChange, IntentionRequest
from discovery.features.mesh.state import State as MeshState
from discovery.model import commands as c
from tests.unit.state.store_helpers import LeaderHarness, StoreHarness, intention, uuid


@pytest.fixture
def harness() -> StoreHarness:
    return LeaderHarness()


def pairs(found: list[Intention]) -> list[str]:
    return [f"{one.source_name}>{one.destination_name}" for one in found]


def create_intentions(harness: StoreHarness, *given: str, **fields: str) -> None:
    """Create intentions, each given as "source>destination"."""
    for number, pair in enumerate(given, start=1):
        source, destination = pair.split(">")
        assert harness.apply(intention(number, source, destination, **fields)) == uuid(number)


def test_intention_gets_default_values(harness: StoreHarness) -> None:
    harness.apply(intention(1, "a", "b", created_at="t1", updated_at="t1"))
    found = harness.store.feature(MeshState).intentions.get(uuid(1)).value
    assert found is not None
    assert (found.source_ns, found.destination_ns, found.source_type, found.precedence) == ("default", "default", "consul", 9)
    assert (found.create_index, found.modify_index, len(found.hash)) == (1, 1, 32)


def test_intention_update_keeps_the_creation_time(harness: StoreHarness) -> None:
    harness.apply(intention(1, "a", "b", created_at="t1", updated_at="t1"))
    harness.apply(intention(1, "a", "c", op="update", created_at="t2", updated_at="t2", action="deny"))
    found = harness.store.feature(MeshState).intentions.get(uuid(1)).value
    assert found is not None
    assert (found.destination_name, found.action, found.created_at, found.updated_at) == ("c", "deny", "t1", "t2")
    assert (found.create_index, found.modify_index) == (1, 2)


def test_intention_hash_depends_only_on_the_content(harness: StoreHarness) -> None:
    create_intentions(harness, "a>b", "a>c")
    harness.apply(intention(1, "a", "b", op="update", created_at="later", updated_at="later"))
    hashes = [found.hash for found in harness.store.feature(MeshState).intentions.list_all().value]
    assert len(set(hashes)) == 2
    harness.apply(intention(1, "a", "b", op="update", description="x"))
    assert harness.store.feature(MeshState).intentions.list_all().value[0].hash not in hashes


@pytest.mark.parametrize(
    ("source", "destination", "precedence"),
    [
        (("default", "a"), ("default", "b"), 9),
        (("default", "*"), ("default", "b"), 8),
        (("*", "*"), ("default", "b"), 7),
        (("default", "a"), ("default", "*"), 6),
        (("default", "*"), ("default", "*"), 5),
        (("*", "*"), ("default", "*"), 4),
        (("default", "a"), ("*", "*"), 3),
        (("default", "*"), ("*", "*"), 2),
        (("*", "*"), ("*", "*"), 1),
    ],
)
def test_intention_precedence_depends_on_wildcards(
    harness: StoreHarness, source: tuple[str, str], destination: tuple[str, str], precedence: int
) -> None:
    harness.apply(intention(1, source[1], destination[1], source_ns=source[0], destination_ns=destination[0]))
    assert harness.store.feature(MeshState).intentions.list_all().value[0].precedence == precedence


def test_intentions_are_listed_by_precedence(harness: StoreHarness) -> None:
    create_intentions(harness, "*>*", "a>*", "*>b", "b>a", "a>b", "a>a")
    expected = ["a>a", "a>b", "b>a", "*>b", "a>*", "*>*"]
    assert pairs(harness.store.feature(MeshState).intentions.list_all().value) == expected


def service(name: str) -> tuple[str, str]:
    return ("default", name)


def allowed(harness: StoreHarness, source: str, destination: str) -> bool | None:
    return harness.store.feature(MeshState).intentions.allows(service(source), service(destination))


def test_match_returns_matching_intentions_for_each_service(harness: StoreHarness) -> None:
    create_intentions(harness, "*>*", "a>*", "*>b", "a>b", "c>d")
    by_source = harness.store.feature(MeshState).intentions.match("source", [service("a"), service("x")]).value
    assert [pairs(found) for found in by_source] == [["a>b", "*>b", "a>*", "*>*"], ["*>b", "*>*"]]
    by_destination = harness.store.feature(MeshState).intentions.match("destination", [service(name) for name in "bdx"]).value
    assert [pairs(found) for found in by_destination] == [["a>b", "*>b", "a>*", "*>*"], ["c>d", "a>*", "*>*"], ["a>*", "*>*"]]


def test_intention_with_highest_precedence_decides(harness: StoreHarness) -> None:
    assert allowed(harness, "a", "b") is None
    harness.apply(intention(1, "*", "*", action="deny"))
    harness.apply(intention(2, "a", "*", action="allow"))
    harness.apply(intention(3, "*", "b", action="deny"))
    decisions = {pair: allowed(harness, *pair) for pair in (("a", "b"), ("a", "c"), ("c", "c"))}
    assert decisions == {("a", "b"): False, ("a", "c"): True, ("c", "c"): False}
    harness.apply(intention(4, "a", "b", action="allow"))
    assert allowed(harness, "a", "b") is True


def test_intention_check_is_case_sensitive_only_for_sources(harness: StoreHarness) -> None:
    harness.apply(intention(1, "Cap", "Dest", action="deny"))
    (found,) = harness.store.feature(MeshState).intentions.match("destination", [service("dest")]).value
    assert pairs(found) == ["Cap>Dest"]
    assert allowed(harness, "Cap", "dest") is False
    assert allowed(harness, "cap", "Dest") is None


def test_intentions_distinguish_namespaces(harness: StoreHarness) -> None:
    harness.apply(intention(1, "a", "b", action="deny", source_ns="other"))
    harness.apply(intention(2, "*", "b", action="allow"))
    assert allowed(harness, "a", "b") is True
    assert harness.store.feature(MeshState).intentions.allows(("other", "a"), service("b")) is False
    (found,) = harness.store.feature(MeshState).intentions.match("source", [("other", "a")]).value
    assert [each.source_ns for each in found] == ["other"]


@pytest.mark.parametrize(
    ("command", "text"),
    [
        (
            intention(2, "", "", action=""),
            "3 errors occurred:\n\t* SourceName must be set\n\t* DestinationName must be set\n"
            "\t* Action must be set to 'allow' or 'deny'\n\n",
        ),
        (
            intention(2, "a*", "b"),
            "1 error occurred:\n\t* SourceName: wildcard character '*' cannot be used with partial values\n\n",
        ),
        (
            intention(2, "a", "b", source_ns="*"),
            "1 error occurred:\n\t* SourceName: exact value cannot follow wildcard namespace\n\n",
        ),
        (intention(2, "a", "c", source_type="x"), "1 error occurred:\n\t* SourceType must be set to 'consul'\n\n"),
        (
            intention(2, "a", "b", action="deny"),
            f"duplicate intention found: ALLOW default/a => default/b (ID: {uuid(1)}, Precedence: 9)",
        ),
        (
            intention(2, "A", "B", action="deny"),
            f"duplicate intention found: ALLOW default/a => default/b (ID: {uuid(1)}, Precedence: 9)",
        ),
        (intention(2, "a", "c", description="\u00fc" * 257), "1 error occurred:\n\t* Description exceeds maximum length 512\n\n"),
        (
            intention(2, "a", "c", meta={"k" * 129: "v" * 513}),
            f'2 errors occurred:\n\t* Meta key "{"k" * 129}" exceeds maximum length 128\n'
            f'\t* Meta value for key "{"k" * 129}" exceeds maximum length 512\n\n',
        ),
        (
            intention(2, "a", "c", meta={str(number): "" for number in range(65)}),
            "1 error occurred:\n\t* Meta exceeds maximum element count 64\n\n",
        ),
        (intention(9, "a", "b", op="update"), f"Cannot modify non-existent intention: '{uuid(9)}'"),
        (intention(9, "a", "b", op="delete"), f"Cannot delete non-existent intention: '{uuid(9)}'"),
        (
            intention(9, "a", "b", op="delete", id="x"),
            "Intention lookup failed: failed intention lookup: index error: UUID must be 36 characters",
        ),
        (intention(9, "a", "c", op="zap"), "Unknown intention operation: zap"),
        (IntentionChange(IntentionRequest(op="create")), "Must provide an intention"),
    ],
)
def test_invalid_intention_is_refused(harness: StoreHarness, command: c.Command, text: str) -> None:
    create_intentions(harness, "a>b")
    before = harness.store.feature(MeshState).intentions.list_all()
    assert harness.expect_error(command) == text
    assert harness.store.feature(MeshState).intentions.list_all() == before
