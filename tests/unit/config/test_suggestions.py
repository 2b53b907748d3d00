"""Tests of the suggestions for unknown keys."""

import pytest

from discovery.config import schema
from discovery.config.decode import suggest_key


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("node-name", "node_name"),
        ("nodename", "node_name"),
        ("datacentre", "datacenter"),
        ("serverr", "server"),
        ("retryjoin", "retry_join"),
        ("retry_joins", "retry_join"),
        ("dns", "dns_config"),
        ("perf", "performance"),
        ("max_stale", "dns_config.max_stale"),
        ("raft_multiplier", "performance.raft_multiplier"),
        ("bootstrap_expects", "bootstrap_expect"),
        ("recursor", "recursors"),
        ("x", ""),
        ("something_else_altogether", ""),
    ],
)
def test_unknown_key_gets_expected_suggestion(written: str, meant: str) -> None:
    assert suggest_key(written, sorted(schema.keys_by_section()[""]), schema.known_keys()) == meant


def test_ambiguous_key_gets_no_suggestion() -> None:
    assert suggest_key("port", ["host"], ["a.port", "b.port"]) == ""


def test_no_suggestion_without_known_keys() -> None:
    assert suggest_key("a", []) == ""
