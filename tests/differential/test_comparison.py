"""The comparison finds and groups differences, and the generator reaches the fields of our types. No agent runs here."""

import random
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.model.records import Record

from .bodies import Bodies
from .comparison import Group, Intended, Result, compare, load_intended, normalize
from .sequences import TOPICS, Step, create_sequence

READ = Step("GET health/node/n1", "GET health/node")
WRITE = Step("PUT kv/a", "PUT kv")


def list_groups(step: Step, theirs: Result, ours: Result) -> list[tuple[str, str]]:
    return [difference.group[1:] for difference in compare(step, theirs, ours)]


@pytest.mark.parametrize(
    ("theirs", "ours", "expected"),
    [
        ([{"Name": "a", "Tags": None, "ModifyIndex": 4}], [{"Name": "a", "Tags": [], "ModifyIndex": 9}], []),
        ([{"Name": "a", "Proxy": {"Port": 1}}], [{"Name": "a", "Proxy": {"Port": 2}}], [("Proxy.Port", "value")]),
        ([{"Name": "a", "Proxy": {"Port": 1}}], [{"Name": "a"}], [("Proxy.Port", "missing")]),
        ([{"Name": "a"}], [{"Name": "a"}, {"Name": "b"}], [("body", "extra")]),
        ([{"Name": "a"}, {"Name": "b"}], [{"Name": "b"}, {"Name": "a"}], [("body", "order")]),
        ({"web": []}, {}, [("*", "missing")]),
        ({"Meta": {}}, {"Meta": {"k": ""}}, [("Meta.k", "extra")]),
        (True, False, [("body", "value")]),
    ],
)
def test_bodies_are_compared_by_their_meaning(theirs: Any, ours: Any, expected: list[tuple[str, str]]) -> None:
    assert list_groups(READ, Result(200, normalize(theirs, {})), Result(200, normalize(ours, {}))) == expected


def test_refusals_are_grouped_by_their_reason_without_names() -> None:
    assert list_groups(WRITE, Result(500, 'the key "a" is too long'), Result(400, "other words")) == []
    assert list_groups(WRITE, Result(500, 'the key "a" is too long'), Result(200, True)) == [("the key is too long", "500 200")]
    assert list_groups(READ, Result(403, "denied"), Result(404, "")) == [("denied", "403 404")]


def test_blocking_query_that_does_not_return_is_a_difference() -> None:
    ours = Result(200, True, missed_wake_up=True)
    assert list_groups(replace(WRITE, watch=READ), Result(200, True), ours) == [("wake-up after PUT kv", "missing")]


def test_intended_difference_hides_nothing_else() -> None:
    entry = Intended("a reason", [READ.endpoint], ["Proxy.Port"], ["extra"], releases=["1.8"], after="PUT kv/a")
    group = Group(READ.endpoint, "Service.Proxy.Port", "extra")
    assert entry.covers(group, [WRITE, READ], "1.8")
    assert not entry.covers(group, [WRITE, READ], "1.16")
    assert not entry.covers(group, [READ], "1.8")
    for other in ({"endpoint": "GET health/state"}, {"field": "Service.Port"}, {"field": "MyProxy.Port"}, {"kind": "missing"}):
        assert not entry.covers(group._replace(**other), [WRITE, READ], "1.8")


def test_intended_differences_name_fields_and_endpoints_that_are_generated() -> None:
    steps = [step for topic in TOPICS for seed in range(60) for step in create_sequence(str(seed), topic, "1.16")]
    endpoints = {step.endpoint for step in steps}
    for entry in load_intended():
        assert set(entry.endpoints) <= endpoints, entry.reason
        assert all(entry.fields), entry.reason


def test_seed_determines_the_steps() -> None:
    assert create_sequence("1", "agent", "1.16") == create_sequence("1", "agent", "1.16")
    assert create_sequence("1", "agent", "1.16") != create_sequence("2", "agent", "1.16")


class Inner(Record, frozen=True):
    new_flag: bool = False


class Outer(Record, frozen=True):
    new_parts: list[Inner] | None = None


def test_field_that_no_table_names_is_generated() -> None:
    created = [Bodies(random.Random(seed), "1.16").create(Outer) for seed in range(200)]
    assert {"NewParts": [{"NewFlag": True}]} in created
