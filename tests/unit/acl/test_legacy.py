"""Tests of the translation of old rules. The results are those of Consul 1.8.7."""

import pytest

from discovery.acl.legacy import translate
from discovery.acl.rules import InvalidRules


def test_names_become_prefixes() -> None:
    old = 'key "a" { policy = "read" } service "" { policy = "write" } agent "x" {policy="read"}'
    resources = ('key_prefix "a"', "read"), ('service_prefix ""', "write"), ('agent_prefix "x"', "read")
    assert translate(old) == "\n\n".join(f'{resource} {{\n  policy = "{level}"\n}}' for resource, level in resources)


def test_other_rules_stay_the_same() -> None:
    assert translate('operator = "read"') == 'operator = "read"'
    assert translate("") == ""


@pytest.mark.parametrize("text", ["key", 'key "a" { policy = "perhaps" }', 'key "a" {'])
def test_invalid_rules_are_refused(text: str) -> None:
    with pytest.raises(InvalidRules):
        translate(text)
