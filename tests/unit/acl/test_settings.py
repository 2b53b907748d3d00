"""Values that follow from the settings of ACLs."""

from typing import Any

import pytest

from discovery.acl.authorizer import Authorizer
from discovery.acl.settings import AccessOptions, TokenSlots


@pytest.mark.parametrize(
    ("slots", "expected"),
    [
        ("default", "default default default default"),
        ("default agent", "agent default default agent"),
        ("default agent config_file_service_registration dns history", "agent config_file_service_registration dns history"),
    ],
)
def test_each_purpose_uses_its_own_token_before_the_default(slots: str, expected: str) -> None:
    tokens = TokenSlots(**{slot: slot for slot in slots.split()})
    assert [tokens.node_token, tokens.file_token, tokens.dns_token, tokens.history_token] == expected.split()


@pytest.mark.parametrize(
    ("options", "expected"), [({}, False), ({"down_policy": "deny"}, True), ({"down_policy": "deny", "report_only": True}, False)]
)
def test_outage_ends_permissions_only_if_they_are_enforced(options: Any, expected: bool) -> None:
    assert AccessOptions(**options).denies_in_outage is expected


@pytest.mark.parametrize(("policy", "expected"), [("", [False, True]), ("allow", [True, True]), ("deny", [False, False])])
def test_default_for_intentions_overrides_the_default_policy(policy: str, expected: list[bool]) -> None:
    authorizers = [Authorizer([], allow_by_default=default, key="") for default in (False, True)]
    options = AccessOptions(default_intention_policy=policy)
    assert [options.connects_by_default(each, is_denied_by_servers=False) for each in authorizers] == expected


@pytest.mark.parametrize(("policy", "expected"), [("", False), ("allow", True), ("deny", False)])
def test_only_its_own_setting_lets_an_agent_allow_what_servers_deny(policy: str, expected: bool) -> None:
    options, authorizer = AccessOptions(default_intention_policy=policy), Authorizer([], allow_by_default=True, key="")
    assert options.connects_by_default(authorizer, is_denied_by_servers=True) is expected


@pytest.mark.parametrize(
    ("options", "expected"),
    [({}, False), ({"enabled": True}, False), ({"report_only": True}, False), ({"enabled": True, "report_only": True}, True)],
)
def test_authorizer_that_allows_everything_does_not_open_the_mesh(options: Any, expected: bool) -> None:
    authorizer = Authorizer([], allow_by_default=True, key="")
    assert (
        AccessOptions(allow_by_default=False, **options).connects_by_default(authorizer, is_denied_by_servers=False) is expected
    )
