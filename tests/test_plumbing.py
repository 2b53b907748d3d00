"""Calls that belong in one module. Ruff's `banned-api` has the other rules of this kind, but cannot ban methods."""

import re

import pytest

from tests.framework.paths import SOURCE

RULES = {
    "tls_contexts.load_cas and load_key_pair": (
        r"\.load_(verify_locations|cert_chain)\(|SSLContext\(",
        {"tls_contexts.py"},
    ),
    "base.identifiers.split_host_port and get_host": (
        r'\.(rpartition|rsplit)\(":"',
        # These two need the text of the port: to report it in Go's words, and to add a leading zero.
        {"base/identifiers.py", "cli/commands/services.py", "server/leader/reconcile_members.py"},
    ),
    "base.identifiers.parse_ip": (r"ipv4_mapped", {"base/identifiers.py"}),
}
"""Pattern and the files that may contain it, by the functions to call instead."""


@pytest.mark.parametrize("replacement", RULES)
def test_plumbing_stays_in_its_module(replacement: str) -> None:
    pattern, allowed = RULES[replacement]
    found = {str(path.relative_to(SOURCE)) for path in SOURCE.rglob("*.py") if re.search(pattern, path.read_text())}
    assert found - allowed == set(), f"use {replacement}"
