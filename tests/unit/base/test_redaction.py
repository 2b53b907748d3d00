"""Texts lose their secrets and nothing else."""

import pytest

from discovery.base.redaction import Redactor, hide_credentials


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("http://user:pass@host:80/x", "http://user:***@host:80/x"),
        ("http://host:80/a@b", "http://host:80/a@b"),
        ("PUT /v1/acl/destroy/abc-def?dc=dc1", "PUT /v1/acl/destroy/hidden?dc=dc1"),
        ("GET /v1/kv/a?token=abc&dc=dc1", "GET /v1/kv/a?token=hidden&dc=dc1"),
        ("QueryOptions(token='abc', node='n')", "QueryOptions(token='hidden', node='n')"),
        ("secret_access_key=abc", "secret_access_key=hidden"),
        ("X-Consul-Token: abc", "X-Consul-Token: hidden"),
        ("{'Authorization': 'Bearer abc', 'Accept': 'x'}", "{'Authorization': 'hidden', 'Accept': 'x'}"),
        ("requests that require authorization: ACL not found", "requests that require authorization: ACL not found"),
        ("(b'authorization', b'Basic abc')", "(b'authorization', b'hidden')"),
        ("a -----BEGIN EC PRIVATE KEY-----\nMHcC+/Q==\n-----END", "a -----BEGIN EC PRIVATE KEY-----hidden-----END"),
        (r'{"PrivateKey": "-----BEGIN PRIVATE KEY-----\nMHcC\n-----', '{"PrivateKey": "-----BEGIN PRIVATE KEY-----hidden-----'),
        ("the ACL token is not known: key=a session=b", "the ACL token is not known: key=a session=b"),
    ],
)
def test_credentials_are_hidden_by_what_stands_before_them(text: str, shown: str) -> None:
    assert hide_credentials(text) == shown


@pytest.mark.parametrize("text", ["secret", "access_key", "://a:", "PRIVATE KEY-----!"])
def test_long_texts_take_linear_time(text: str) -> None:
    """Log lines may contain names that a client has chosen. With quadratic time, this test would need minutes."""
    assert hide_credentials(text * 200_000) == text * 200_000


def test_known_secrets_are_hidden_wherever_they_stand() -> None:
    redact = Redactor(["se/cret+1", 'with "quotes"', "short", ""])
    assert redact("a se/cret+1 in the middle") == "a hidden in the middle"
    assert redact('{"text": "with \\"quotes\\""}') == '{"text": "hidden"}'
    assert redact("a short word") == "a short word"
    assert Redactor()("nothing to hide") == "nothing to hide"
