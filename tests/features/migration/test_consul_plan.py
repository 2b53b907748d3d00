"""The comparison of Consul's settings with those of the new server."""

from types import SimpleNamespace
from typing import Any

import pytest

from discovery.config.options import Acl, Options
from discovery.features.migration.from_consul.plan import Plan, _check_protection


@pytest.mark.parametrize(
    "config", [{"ACLDefaultPolicy": "deny"}, {"ACLDefaultPolicy": "allow", "DefaultIntentionPolicy": "deny"}]
)
@pytest.mark.parametrize(
    ("options", "is_refused"),
    [
        (Options(), True),
        (Options(acl=Acl(default_policy="deny"), default_intention_policy="allow"), True),
        (Options(acl=Acl(default_policy="deny")), False),
        (Options(default_intention_policy="deny"), False),
    ],
)
def test_mesh_without_acls_must_continue_to_deny(config: dict[str, str], options: Options, is_refused: bool) -> None:
    consul: Any = SimpleNamespace(config=config)
    problems = list(_check_protection(Plan(options, consul, [], [], None, consul)))
    assert ["default_intention_policy" in problem for problem in problems] == ([True] if is_refused else [])
