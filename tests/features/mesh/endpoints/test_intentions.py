"""Endpoints of intentions, and the authorization of a connection."""

from typing import Any

import pytest

from discovery.base.errors import RemoteError
from discovery.features.mesh.schema import (
    INTENTION_APPLY,
    INTENTION_CHECK,
    INTENTION_GET,
    INTENTION_LIST,
    INTENTION_MATCH,
    IndexedIntentionMatches,
    IndexedIntentions,
    Intention,
    IntentionCheckResponse,
)
from tests.unit.http.conftest import ApiHarness
from tests.unit.http.fakes import META

ID = "11111111-2222-3333-4444-555555555555"
A_TO_B = Intention(id=ID, source_ns="default", source_name="a", destination_name="b", action="deny", precedence=9)


@pytest.fixture(autouse=True)
def default_replies(api: ApiHarness) -> None:
    api.delegate.replies |= {
        INTENTION_APPLY: ID,
        INTENTION_LIST: IndexedIntentions(intentions=[A_TO_B], **META),
        INTENTION_GET: IndexedIntentions(intentions=[A_TO_B], **META),
        INTENTION_MATCH: IndexedIntentionMatches(matches=[[A_TO_B]], **META),
        INTENTION_CHECK: IntentionCheckResponse(allowed=True),
    }


async def test_intention_is_created_updated_and_deleted(api: ApiHarness) -> None:
    body = {"SourceName": "a", "DestinationName": "b", "Action": "allow"}
    assert (await api.request("POST", "/v1/connect/intentions", body)).json() == {"ID": ID}
    assert (api.delegate.last_request.op, api.delegate.last_request.intention.source_name) == ("create", "a")
    assert (await api.put(f"/v1/connect/intentions/{ID}", body)).json() == {"ID": ID}
    assert (api.delegate.last_request.op, api.delegate.last_request.intention.id) == ("update", ID)
    assert (await api.get(f"/v1/connect/intentions/{ID}")).json()["Action"] == "deny"
    assert len((await api.get("/v1/connect/intentions?filter=Precedence==9")).json()) == 1
    assert (await api.request("DELETE", f"/v1/connect/intentions/{ID}")).text == "true"


async def test_intention_with_unknown_field_is_rejected(api: ApiHarness) -> None:
    response = await api.request("POST", "/v1/connect/intentions", {"Bogus": 1})
    assert (response.status, response.text) == (400, 'Failed to decode request body: json: unknown field "Bogus"')
    response = await api.put(f"/v1/connect/intentions/{ID}", {"Bogus": 1})
    assert (response.status, response.text) == (400, 'Request decode failed: json: unknown field "Bogus"')


async def test_invalid_intention_id_returns_400(api: ApiHarness) -> None:
    api.delegate.replies[INTENTION_GET] = RemoteError("failed intention lookup: index error: UUID must be 36 characters")
    response = await api.get("/v1/connect/intentions/x")
    assert response.status == 400
    assert "failed intention lookup" in response.text


@pytest.mark.parametrize(
    ("target", "text"),
    [
        ("match?name=a", "required query parameter 'by' not set"),
        ("match?by=source&by=source&name=a", "required query parameter 'by' not set"),
        ("match?by=source&name=a/b/c", "name \"a/b/c\" is invalid: input can contain at most one '/'"),
        ("check?source=a/b/c&destination=a", "source \"a/b/c\" is invalid: input can contain at most one '/'"),
        ("check?source=a&source=b&destination=a", 'Conflicting values for the parameter "source". Pass it only once.'),
        ("match?by=colour&name=a", "'by' parameter must be one of 'source' or 'destination'"),
        ("match?by=source", "required query parameter 'name' not set"),
        ("check?source=a", "required query parameter 'destination' not set"),
        ("check?destination=a", "required query parameter 'source' not set"),
    ],
)
async def test_invalid_intention_query_returns_consul_error(api: ApiHarness, target: str, text: str) -> None:
    response = await api.get(f"/v1/connect/intentions/{target}")
    assert (response.status, response.text) == (400, text)


async def test_intentions_can_be_matched_and_checked(api: ApiHarness) -> None:
    match = await api.get("/v1/connect/intentions/match?by=destination&name=b")
    assert list(match.json()) == ["b"]
    assert "X-Consul-Index" in match.headers
    assert (await api.get("/v1/connect/intentions/check?source=a&destination=b")).json() == {"Allowed": True}


@pytest.mark.parametrize(
    ("source", "authorized", "reason"),
    [
        ("a", False, f"Matched L4 intention: default/a => default/b (ID: {ID}, Precedence: 9, Action: DENY)"),
        ("c", True, "Default behavior configured by ACLs"),
    ],
)
async def test_authorize_applies_matching_intention_from_cache(
    api: ApiHarness, source: str, authorized: bool, reason: str
) -> None:
    uri = f"spiffe://{ID}.consul/ns/default/dc/dc1/svc/{source}"
    for cache in ("MISS", "HIT"):
        response = await api.request("POST", "/v1/agent/connect/authorize", {"Target": "b", "ClientCertURI": uri})
        assert response.json() == {"Authorized": authorized, "Reason": reason}
        assert response.headers["X-Cache"] == cache


@pytest.mark.parametrize(
    ("body", "text"),
    [
        ({}, "Target service must be specified"),
        ({"Target": "b", "ClientCertURI": "http://x"}, "ClientCertURI not a valid Connect identifier"),
        (b"", "Request decode failed: EOF"),
    ],
)
async def test_invalid_authorize_request_returns_consul_error(api: ApiHarness, body: Any, text: str) -> None:
    response = await api.request("POST", "/v1/agent/connect/authorize", body)
    assert (response.status, response.text) == (400, text)
