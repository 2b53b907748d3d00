"""One check of a common prefix replaces the checks of many keys only if each of them would succeed."""

import random
from types import SimpleNamespace
from typing import Any
from unittest import mock

from discovery.acl.authorizer import Authorizer
from discovery.acl.decision_log import ReportingAuthorizer
from discovery.acl.permissions import KEY, Access
from discovery.acl.rules import Match, Rule
from discovery.server.access.keys import sees_common_prefix


def create_call(authorizer: Authorizer) -> Any:
    return SimpleNamespace(identity=SimpleNamespace(authorizer=authorizer))


def test_generated_rules_allow_each_key_and_all_that_begins_with_it() -> None:
    rng, shortened = random.Random(0), 0

    def create_name(length: int) -> str:
        return "".join(rng.choices("ab/", k=rng.randint(0, length)))

    for _ in range(2000):
        rules = []
        for match in rng.choices(list(Match), k=rng.randrange(5)):
            rules.append(Rule(KEY, create_name(3) + "*" * (match is Match.PATTERN), rng.choice(list(Access)), match))
        authorizer = Authorizer(rules, allow_by_default=rng.random() < 0.3, key="")
        prefix = create_name(2)
        keys = [prefix + create_name(2) for _ in range(5)]
        if sees_common_prefix(create_call(authorizer), keys):
            shortened += 1
            longer = (key + create_name(2) for key in keys * 3)
            assert all(authorizer.allows(KEY, Access.READ, key) for key in (*keys, *longer)), (rules, keys)
    assert shortened > 200


def test_report_mode_gets_each_key() -> None:
    actual, log = Authorizer([Rule(KEY, "a/", Access.READ, Match.PREFIX)], allow_by_default=False, key=""), mock.Mock()
    keys = [f"a/{number}" for number in range(10)]
    assert sees_common_prefix(create_call(actual), keys)
    assert not sees_common_prefix(create_call(ReportingAuthorizer(actual, "accessor", log)), keys)
    assert not log.mock_calls
