"""Audit events of HTTP requests."""

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from discovery.base.errors import DiscoveryError
from discovery.base.redaction import hide_credentials
from discovery.http.options import HttpOptions
from discovery.model.rpc import methods

from .conftest import ApiHarness
from .identities import FakeIdentities


class AuditedApi:
    def __init__(self) -> None:
        self.lines: list[str] = []
        self.identities = FakeIdentities()
        self.api = ApiHarness(HttpOptions(), identities=self.identities, write_audit_event=self.lines.append)

    def payload(self) -> dict[str, Any]:
        """Return the payload of the last event."""
        event = json.loads(self.lines[-1])
        assert event["event_type"] == "audit"
        return dict(event["payload"])


@pytest.fixture
async def audited() -> AsyncIterator[AuditedApi]:
    audited = AuditedApi()
    await audited.api.start()
    yield audited
    await audited.api.stop()


async def test_event_names_token_request_and_result(audited: AuditedApi) -> None:
    audited.identities.rules["one"] = 'key_prefix "" { policy = "read" }'
    assert (await audited.api.request("PUT", "/v1/agent/reload", X_Consul_Token="one")).status == 403
    payload = audited.payload()
    assert payload["auth"]["accessor_id"]
    assert payload["request"]["operation"] == "PUT"
    assert payload["request"]["endpoint"] == "/v1/agent/reload"
    assert payload["request"]["remote_addr"] == "127.0.0.1"
    assert payload["response"] == {"status": "403"}


async def test_secrets_are_hidden(audited: AuditedApi) -> None:
    for target in ("/v1/kv/a?recurse&token=marker", "/v1/acl/info/marker", "/v1/acl/in%66o/marker", "/v1/kv/a?%74oken=marker"):
        audited.api.delegate.replies |= {methods.KVS_LIST: DiscoveryError("x"), methods.ACL_LEGACY_GET: DiscoveryError("x")}
        await audited.api.get(target)
        assert "marker" not in audited.lines[-1]
    assert audited.payload()["auth"]["description"] == "unknown token"


@pytest.mark.parametrize("start", ["/v1/acl//info/", "/v1/./acl/clone/", "/v1/acl/a/../destroy//", "http://test//v1//acl/info/"])
async def test_secret_is_hidden_in_a_path_that_is_redirected(audited: AuditedApi, start: str) -> None:
    assert (await audited.api.get(f"{start}marker")).status == 301
    assert audited.payload()["request"]["endpoint"] == f"{start.removeprefix('http://test')}<hidden>"


async def test_hiding_a_short_secret_does_not_multiply_the_length_of_a_path(audited: AuditedApi) -> None:
    rest = "z" * 1000
    await audited.api.get(f"/v1/acl//info/z/{rest}")
    assert audited.payload()["request"]["endpoint"] == "/v1/acl//info/<hidden>"


@pytest.mark.parametrize(
    ("rest", "logged"),
    [
        ("0123abcd-1111-2222-3333-444444444444", "0123abcd-<hidden>"),
        ("0123abcd-1111-2222-3333-444444444444/clone", "0123abcd-<hidden>/clone"),
        ("./x/y", "./<hidden>"),
        ("self", "self"),
    ],
)
async def test_id_of_a_token_is_shortened_in_all_logs(
    audited: AuditedApi, caplog: pytest.LogCaptureFixture, rest: str, logged: str
) -> None:
    audited.api.delegate.replies[methods.ACL_TOKEN_READ] = DiscoveryError("x")
    with caplog.at_level("DEBUG", "discovery.http.request_log"):
        await audited.api.get(f"/v1/acl/token/{rest}")
    assert audited.payload()["request"]["endpoint"] == f"/v1/acl/token/{logged}"
    plain = "/v1/acl/token/" + logged.replace("<hidden>", "hidden")
    assert repr(plain) in str(vars(caplog.records[-1]))
    assert (
        hide_credentials(f"GET /v1/acl/token/{rest} failed") == hide_credentials(f"GET {plain} failed") == f"GET {plain} failed"
    )


async def test_repeated_reads_are_recorded(audited: AuditedApi) -> None:
    for _ in range(3):
        await audited.api.get("/v1/status/leader")
    assert len(audited.lines) == 3


async def test_token_is_found_beside_a_parameter_that_one_route_repeats(audited: AuditedApi) -> None:
    audited.identities.rules["one"] = ""
    audited.api.delegate.replies[methods.INTERNAL_SERVICE_DUMP] = DiscoveryError("x")
    await audited.api.get("/v1/discovery/prometheus?service=a&token=one")
    expected = audited.payload()["auth"]
    await audited.api.get("/v1/discovery/prometheus?service=a&service=b&token=one")
    assert audited.payload()["auth"] == expected
