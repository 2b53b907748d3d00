"""The comparison finds and groups differences, and the generator reaches the fields of our types. No agent runs here."""

import random
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.model.records import Record

from .bodies import Bodies
from .comparison import Difference, Group, Intended, Result, compare, load_intended, normalize
from .sequences import TOPICS, Step, create_sequence
from .variants import vary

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


@pytest.mark.parametrize(
    ("watches_directory", "theirs", "ours", "kinds"),
    [
        (False, True, False, ["missing"]),
        (False, False, True, []),
        (True, True, False, ["missing"]),
        (True, False, True, ["extra"]),
        (True, False, False, []),
    ],
)
def test_return_of_blocking_query_is_compared(watches_directory: bool, theirs: bool, ours: bool, kinds: list[str]) -> None:
    write = replace(WRITE, watch=READ, watches_directory=watches_directory)
    groups = list_groups(write, Result(200, True, theirs), Result(200, True, ours))
    assert groups == [("wake-up after PUT kv", kind) for kind in kinds]


def test_intended_difference_hides_nothing_else() -> None:
    entry = Intended("a reason", [READ.endpoint], ["Proxy.Port"], ["extra"], ours="80", releases=["1.8"], after="PUT kv/a")
    group = Group(READ.endpoint, "Service.Proxy.Port", "extra")
    difference = Difference(group, None, 80)
    assert entry.covers(difference, [WRITE, READ], "1.8")
    assert not entry.covers(difference, [WRITE, READ], "1.16")
    assert not entry.covers(difference, [READ], "1.8")
    assert not entry.covers(difference._replace(ours=8080), [WRITE, READ], "1.8")
    for other in ({"endpoint": "GET health/state"}, {"field": "Service.Port"}, {"field": "MyProxy.Port"}, {"kind": "missing"}):
        assert not entry.covers(difference._replace(group=group._replace(**other)), [WRITE, READ], "1.8")


@pytest.mark.parametrize(
    ("fields", "rule"),
    [
        ({"kinds": ["missing", "extra"], "consul": "a", "ours": "a"}, "have one direction"),
        ({"kinds": ["200 403", "403 200"], "request": "a"}, "have one direction"),
        ({"kinds": ["missing"]}, "name the value in `consul`"),
        ({"kinds": ["value"], "consul": "true"}, "name the value in `ours`"),
        ({"kinds": ["extra"], "ours": ".*"}, "not match any value"),
        ({"kinds": ["extra"], "ours": r"\{.*"}, "not match any value"),
        ({"kinds": ["200 400"]}, "name its case"),
        ({"kinds": ["403 200"], "grants_more": True}, "name its case"),
    ],
)
def test_entry_that_is_too_wide_is_refused(fields: dict[str, Any], rule: str) -> None:
    with pytest.raises(ValueError, match=rule):
        Intended("a reason", [READ.endpoint], ["body"], **fields)


@pytest.mark.parametrize(
    ("theirs", "ours"),
    [(Result(200, []), Result(200, [{"Name": "a"}])), (Result(403, "Permission denied"), Result(200, [{"Name": "a"}]))],
)
def test_more_for_a_narrow_token_needs_an_entry_that_says_so(theirs: Result, ours: Result) -> None:
    narrow = replace(READ, token="<token1-secret>")
    (difference,) = compare(narrow, theirs, ours)
    endpoint, field, kind = difference.group
    entry = Intended("a reason", [endpoint], [field], [kind], ours='{"Name": "a"}', request="n1")
    assert entry.covers(difference, [READ], "1.16")
    assert not entry.covers(difference, [narrow], "1.16")
    assert replace(entry, grants_more=True).covers(difference, [narrow], "1.16")


def is_listed(step: Step, theirs: Any, ours: Any) -> bool:
    (difference,) = compare(step, Result(200, theirs), Result(200, ours))
    return any(entry.covers(difference, [step], "1.16") for entry in load_intended())


def test_list_does_not_hide_a_service_that_the_token_may_not_read() -> None:
    read = Step("GET catalog/node/n1", "GET catalog/node", token="<token1-secret>")
    assert is_listed(read, {}, {"Services": {"web1": {"ID": "web1", "Service": "web"}}})
    assert not is_listed(read, {}, {"Services": {"web": {"ID": "web", "Service": "web"}}})


@pytest.mark.parametrize("kind", ["service-defaults", "ingress-gateway"])
def test_list_does_not_hide_a_write_with_an_outdated_index(kind: str) -> None:
    write = Step("PUT config?cas=999999999", f"PUT config/{kind}")
    assert is_listed(write, theirs=True, ours=False)
    assert not is_listed(write, theirs=False, ours=True)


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


def test_variants_have_the_forms_that_clients_send() -> None:
    body = Bodies(random.Random(0), "1.16").create(Outer, NewParts=None)
    reads = {vary(random.Random(seed), "GET kv/a/b?recurse=true", None, "1.16")[0] for seed in range(200)}
    assert {"GET kv/a/b?recurse=None", "GET kv/a/b?recurse=false", "GET kv/a//b?recurse=true"} <= reads
    writes = [vary(random.Random(seed), "PUT txn", [body, {"Key": "a"}], "1.16")[1] for seed in range(200)]
    assert [{"NewParts": []}, {"Key": "a"}] in writes
    assert [{"NewParts": None}, {"Key": "a"}] in writes
    assert [{}, {"key": "a"}] in writes
