"""Decoding of HTTP responses into records."""

import json
import re
from typing import Any

import pytest

from discovery.api_client.client import RequestError, Response
from discovery.api_client.members import Member, parse_member
from discovery.api_client.replies import decode_reply
from discovery.model.acl import AclRole, AclToken
from discovery.model.records import CheckServiceNode, HealthCheck, Node, NodeService
from discovery.model.rpc.requests import NodeServices
from tests.framework.paths import ROOT

PLACEHOLDERS = {r'(?<=Index": )"<.*?>"': "1", '"<time>"': '"2024-01-02T03:04:05.123456789+01:00"', '"<hash>"': '"YQ=="'}


def respond(body: str) -> Response:
    return Response(200, 0, body.encode(), "")


@pytest.mark.parametrize(
    ("path", "reply_type"),
    [
        ("health/service/", list[CheckServiceNode]),
        ("health/(node|state)/", list[HealthCheck]),
        ("agent/checks", dict[str, HealthCheck]),
        ("catalog/(nodes|service/)", list[Node]),
        ("catalog/node/", NodeServices),
        ("acl/token/", AclToken),
        ("acl/tokens", list[AclToken]),
        ("acl/roles", list[AclRole]),
    ],
)
def test_recorded_responses_of_consul_are_accepted(path: str, reply_type: type[Any]) -> None:
    bodies = [
        json.dumps(step["body"])
        for file in (ROOT / "tests/compatibility/conformance/recordings").rglob("*.json")
        for scenario in json.loads(file.read_text())["scenarios"].values()
        for step in scenario["steps"]
        if re.match(f"GET /v1/{path}", step.get("request", "")) and step.get("status") == 200 and "body" in step
    ]
    # Some steps record only a count or single fields.
    bodies = [body for body in bodies if not body.startswith(('{"count"', '{"body', '{"header'))]
    assert bodies
    for body in bodies:
        text = body
        for pattern, value in PLACEHOLDERS.items():
            text = re.sub(pattern, value, text)
        decode_reply(respond(text), reply_type)


@pytest.mark.parametrize("record", [Node, NodeService, NodeServices, HealthCheck, AclToken, AclRole])
def test_null_means_the_default_and_unknown_fields_are_ignored(record: type[Any]) -> None:
    fields = dict.fromkeys(record.__struct_encode_fields__) | {"Unknown": [1]}
    assert decode_reply(respond(json.dumps(fields)), record) == decode_reply(respond("null"), record) == record()


def test_null_is_an_empty_list() -> None:
    assert decode_reply(respond("null"), list[Node]) == []


@pytest.mark.parametrize("body", ["<html>", "{}", "0", "[1]", '[{"CreateTime": "soon"}]', '[{"CreateTime": 1}]'])
def test_unexpected_response_is_a_request_error(body: str) -> None:
    with pytest.raises(RequestError, match="unexpected response"):
        decode_reply(respond(body), list[AclToken])


def test_member_may_have_no_tags_and_an_unknown_status() -> None:
    member = parse_member({"Name": "a", "Addr": "::1", "Port": 1, "Tags": None, "Status": 9})
    assert (member, member.type, member.build) == (Member("a", "::1", 1, {}, "none"), "unknown", "")
