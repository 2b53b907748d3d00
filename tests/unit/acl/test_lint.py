"""Warnings about valid policies."""

import pytest

from discovery.acl.lint import find_warnings


@pytest.mark.parametrize(
    ("text", "warnings"),
    [
        ('key_prefix "a/" { policy = "read" }\nkey "a/b" { policy = "write" }', []),
        (
            'key_prefix "a/" { policy = "read" }\nkey "a/b" { policy = "read" }',
            ['line 2: key "a/b" has no effect: key_prefix "a/" in line 1 grants the same'],
        ),
        (
            'node_prefix "a" { policy = "deny" }\nnode_prefix "" { policy = "deny" }',
            ['line 1: node_prefix "a" has no effect: node_prefix "" in line 2 grants the same'],
        ),
        ('key_prefix "" { policy = "read" } key_prefix "a" { policy = "deny" } key "ab" { policy = "read" }', []),
        ('service_prefix "" { policy = "read" } service "a" { policy = "read" intentions = "write" }', []),
        ('service_prefix "" { policy = "read" } node "a" { policy = "read" }', []),
        (
            'service_match "*-db" { policy = "write" } service_prefix "" { policy = "read" }',
            ['line 1: service_match "*-db" has no effect: service_prefix "" in line 1 overrides all patterns'],
        ),
        (
            'service "" { policy = "read" }',
            ['line 1, column 9: service "" matches only the empty name; did you mean service_prefix ""?'],
        ),
    ],
)
def test_rules_without_effect_are_named(text: str, warnings: list[str]) -> None:
    assert find_warnings(text) == warnings
