"""Warnings about valid policies."""

import itertools

import pytest

from discovery.acl.lint import find_warnings
from discovery.acl.rules import InvalidRules, count_fixed_characters, matches_pattern, parse


@pytest.mark.parametrize(
    ("text", "warnings"),
    [
        ('key_prefix "a/" { policy = "read" }\nkey "a/b" { policy = "write" }', []),
        (
            'key_prefix "a/" { policy = "read" }\nkey "a/b" { policy = "read" }',
            ['line 2: key "a/b" has no effect in this policy: key_prefix "a/" in line 1 grants the same'],
        ),
        (
            'node_prefix "a" { policy = "deny" }\nnode_prefix "" { policy = "deny" }',
            ['line 1: node_prefix "a" has no effect in this policy: node_prefix "" in line 2 grants the same'],
        ),
        ('key_prefix "" { policy = "read" } key_prefix "a" { policy = "deny" } key "ab" { policy = "read" }', []),
        ('service_prefix "" { policy = "read" } service "a" { policy = "read" intentions = "write" }', []),
        ('service_prefix "" { policy = "read" } node "a" { policy = "read" }', []),
        (
            'service_match "*-db" { policy = "write" } service_prefix "" { policy = "read" }',
            ['line 1: service_match "*-db" has no effect: service_prefix "" in line 1 overrides it'],
        ),
        (
            'service "" { policy = "read" }',
            ['line 1, column 9: service "" matches only the empty name; did you mean service_prefix ""?'],
        ),
    ],
)
def test_rules_without_effect_are_named(text: str, warnings: list[str]) -> None:
    assert find_warnings(text) == warnings


LEVELS = ("deny", "read", "write")


@pytest.mark.parametrize("resource", ["key", "service"])
@pytest.mark.parametrize(
    ("prefix", "pattern", "is_overridden"),
    [("", "*-db", True), ("a/", "a/*/secret", True), ("a", "ab*", True), ("ab", "a*", False), ("a-db", "*-db*", False)],
)
def test_new_policy_is_rejected_if_a_prefix_overrides_its_restriction(resource, prefix, pattern, is_overridden) -> None:
    for wide, narrow in itertools.product(LEVELS, repeat=2):
        text = f'{resource}_match "{pattern}" {{ policy = "{narrow}" }} {resource}_prefix "{prefix}" {{ policy = "{wide}" }}'
        assert len(parse(text, strict=False).rules) == 2
        if is_overridden and LEVELS.index(narrow) < LEVELS.index(wide):
            with pytest.raises(InvalidRules, match="would restrict nothing") as caught:
                parse(text)
            advised = str(caught.value).partition("replace that rule by ")[2]
            assert not find_warnings(text.replace(f'{resource}_prefix "{prefix}"', advised))
        else:
            assert bool(find_warnings(text)) == is_overridden


@pytest.mark.parametrize("prefix", ["a", "a/", "a/s", "b/", "b/long/"])
@pytest.mark.parametrize("pattern", ["*", "a*", "*/s", "*/s*", "a*/s", "*/*", "b*g/*s", "c*"])
def test_no_accepted_prefix_overrides_a_deny_for_only_some_of_its_names(prefix: str, pattern: str) -> None:
    names = [prefix + "".join(rest) for count in range(4) for rest in itertools.product(("x", "/", "s", "g/"), repeat=count)]
    denied = [name for name in names if matches_pattern(name, pattern)]
    text = f'key_prefix "{prefix}" {{ policy = "write" }} key_match "{pattern}" {{ policy = "deny" }}'
    # A prefix is a proper exception if it selects a part of the pattern's names.
    if not denied or (denied == names and not pattern.startswith(prefix)):
        parse(text)
    else:
        with pytest.raises(InvalidRules, match="overrides it") as caught:
            parse(text)
        is_shorter = count_fixed_characters(pattern) < len(prefix)
        assert ("the longest pattern wins" in str(caught.value)) == is_shorter
    parse(text, strict=False)
    parse(text.replace("write", "deny"))
    parse(text.replace("key_prefix", "node_prefix"))


def test_pattern_may_grant_less_than_a_prefix_that_shares_some_names() -> None:
    parse('service_prefix "web" { policy = "write" } service_match "*-db" { policy = "read" }')


def test_overridden_restriction_of_intentions_is_rejected() -> None:
    with pytest.raises(InvalidRules, match="would restrict nothing"):
        parse('service_prefix "" { policy = "read" intentions = "write" } service_match "*-db" { policy = "read" }')
