"""Selectors and names of binding rules for a JWT that lacks a mapped claim."""

import itertools
from typing import Any, Final

import pytest

from discovery.acl.identity import PermissionDenied
from discovery.features.login.methods.bindings import bind
from discovery.features.login.methods.claims import map_claims
from discovery.features.login.methods.config import read_jwt_config
from discovery.model.acl import AclLink, AuthMethod, BindingRule
from discovery.tasks.filtering import load_parser

MAPPINGS: Final = {"ClaimMappings": {"/org/team": "team"}, "ListClaimMappings": {"groups": "groups"}}
CONFIG: Final = read_jwt_config(AuthMethod(name="ci", type="jwt", config={**MAPPINGS, "JWKSURL": "https://x"}))
WITHOUT_CLAIMS: Final[list[dict[str, Any]]] = [{}, {"org": None}, {"org": "a"}, {"org": {"team": None}, "groups": None}]
EMPTY_CLAIMS: Final = {"org": {"team": ""}, "groups": []}

COMPARISONS: Final = {
    '"team" in value': (False, False, True),
    '"team" not in value': (True, True, False),
    'list contains "groups"': (False, False, True),
    'list not contains "groups"': (True, True, False),
    "value is empty": (True, True, False),
    "list is not empty": (False, False, True),
    'value.team == ""': (False, True, True),
    'value.team != ""': (True, False, False),
    'value["team"] == "ops"': (False, False, False),
    'value["team"] != "ops"': (True, True, True),
    '"" in value.team': (False, True, True),
    '"" not in value.team': (True, False, False),
    '"ops" in value.team': (False, False, False),
    '"ops" not in value.team': (True, True, True),
    'value.team matches "^ops$"': (True, False, False),
    'value.team not matches "^ops$"': (True, True, True),
    'value.team matches "^$"': (True, True, True),
    'value.team not matches "^$"': (True, False, False),
    "list.groups is empty": (True, True, True),
    "list.groups is not empty": (False, False, False),
    '"ops" in list.groups': (False, False, False),
    '"ops" not in list.groups': (True, True, True),
}
"""Results of a comparison: of Consul 1.16.4 without the claims, if it reads them as empty, and of Consul with empty claims."""


def is_granted(selector: str, claims: dict[str, Any]) -> bool:
    rule = BindingRule(id="r1", bind_type="role", bind_name="ops", selector=selector)
    return not bind([rule], map_claims(CONFIG, claims), "dc1").is_empty


def generate_selectors() -> dict[str, tuple[bool, ...]]:
    """Return the comparisons, their negations and combinations of two, with the results as in `COMPARISONS`."""
    selectors: dict[str, tuple[bool, ...]] = dict(COMPARISONS)
    for (left, first), (right, second) in itertools.combinations(COMPARISONS.items(), 2):
        selectors[f"{left} and {right}"] = tuple(map(all, zip(first, second, strict=True)))
        selectors[f"{left} or {right}"] = tuple(map(any, zip(first, second, strict=True)))
    return selectors | {f"not ({text})": tuple(not each for each in results) for text, results in selectors.items()}


async def test_selector_must_match_in_consul_and_with_an_empty_value() -> None:
    await load_parser()
    for selector, (in_consul, if_empty, _) in generate_selectors().items():
        assert is_granted(selector, {}) == (in_consul and if_empty), selector


async def test_null_claim_is_missing_and_empty_claim_is_not() -> None:
    await load_parser()
    for selector, (in_consul, if_empty, with_empty_claims) in COMPARISONS.items():
        assert {is_granted(selector, claims) for claims in WITHOUT_CLAIMS} == {in_consul and if_empty}, selector
        assert is_granted(selector, EMPTY_CLAIMS) == with_empty_claims, selector


async def test_claim_without_a_mapping_satisfies_no_pattern_and_no_negated_one() -> None:
    await load_parser()
    assert not is_granted('value.other matches "ops"', EMPTY_CLAIMS)
    assert not is_granted('not (value.other matches "ops")', EMPTY_CLAIMS)


async def test_rules_of_nomad_tell_tasks_from_services() -> None:
    await load_parser()
    rules = [
        BindingRule(bind_type="service", bind_name="${value.team}", selector='"team" in value'),
        BindingRule(bind_type="role", bind_name="tasks${value.team}", selector='"team" not in value'),
    ]
    task, service = (bind(rules, map_claims(CONFIG, claims), "dc1") for claims in ({}, {"org": {"team": "web"}}))
    assert (task.roles, task.service_identities) == ([AclLink(name="tasks")], [])
    assert (service.roles, [each.service_name for each in service.service_identities]) == ([], ["web"])


@pytest.mark.parametrize("bind_type", ["service", "node", "role", "policy"])
def test_name_that_is_empty_without_the_claim_refuses_login(bind_type: str) -> None:
    rules = [BindingRule(bind_type="role", bind_name="all"), BindingRule(id="r2", bind_type=bind_type, bind_name="${value.team}")]
    with pytest.raises(PermissionDenied, match="binding rule r2: "):
        bind(rules, map_claims(CONFIG, {}), "dc1")
