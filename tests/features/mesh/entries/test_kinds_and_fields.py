"""Decoding and validation of the kinds and fields of Consul 1.9 to 2.1. Source: Consul's documentation of each kind."""

import json
from typing import Any

import pytest

from discovery.base.errors import RequestFailed
from discovery.features.mesh.entries.kinds import KINDS
from discovery.features.mesh.entries.rules import normalize_config_entry
from discovery.features.mesh.entry_body import decode_entry
from discovery.http.request.json_body import DecodeError


def read(kind: str, fields: dict[str, Any]) -> dict[str, Any]:
    name = "global" if kind == "proxy-defaults" else "default"
    entry = decode_entry(json.dumps({"kind": kind, "name": name, **fields}).encode())
    return normalize_config_entry(kind, entry["Name"], entry)[1]


def permission(**http: Any) -> dict[str, Any]:
    return {"Sources": [{"Name": "a", "Permissions": [{"Action": "allow", "HTTP": http}]}]}


@pytest.mark.parametrize("kind", KINDS)
def test_unknown_field_is_refused_in_every_kind(kind: str) -> None:
    with pytest.raises(DecodeError, match='invalid config key "Colour"'):
        read(kind, {"Colour": "red"})


@pytest.mark.parametrize(
    ("kind", "fields", "expected"),
    [
        (
            "service-defaults",
            {"upstream_config": {"defaults": {"passive_health_check": {"interval": "1ms", "consecutive_5xx": 0}}}},
            '{"Interval": 1000000, "Consecutive5xx": 0}',
        ),
        ("service-resolver", {"request_timeout": "90s"}, '"RequestTimeout": "1m30s"'),
        ("service-intentions", permission(methods=["get"]), '"Methods": ["GET"]'),
        ("exported-services", {"services": {"name": "a", "consumers": {"peer_name": "p"}}}, '[{"Peer": "p"}]'),
        ("api-gateway", {"listeners": {"name": "a", "port": 1, "tls": {"tls_min_version": "TLSv1_2"}}}, '"MinVersion"'),
        ("tcp-route", {"parents": {"name": "a"}}, '"Kind": "api-gateway"'),
        ("jwt-provider", {"json_web_key_set": {"local": {"jwks": "e30="}}}, '"JSONWebKeySet": {"Local": {"JWKS": "e30="}}'),
        ("control-plane-request-limit", {"kv": {"read_rate": 5}}, '"KV": {"ReadRate": 5'),
    ],
)
def test_newer_fields_get_the_names_and_types_of_the_api(kind: str, fields: dict[str, Any], expected: str) -> None:
    assert expected in json.dumps(read(kind, fields))


@pytest.mark.parametrize(
    ("kind", "fields", "problem"),
    [
        ("service-defaults", {"Mode": "x"}, 'Mode "x" is not supported, expected one of: transparent, direct'),
        ("service-defaults", {"MaxInboundConnections": -1}, "must not be negative"),
        ("service-defaults", {"Destination": {"Addresses": ["a"]}}, "Destination: Port is 0"),
        ("proxy-defaults", {"AccessLogs": {"JSONFormat": "{"}}, "not a JSON object"),
        ("service-router", {"Routes": [{"Destination": {"RetryOn": ["x"]}}]}, 'RetryOn "x"'),
        ("service-resolver", {"LoadBalancer": {"RingHashConfig": {}}}, "requires the Policy ring_hash"),
        ("service-resolver", {"Failover": {"*": {"Targets": [{"ServiceSubset": "v1"}]}}}, "not a valid subset"),
        ("service-intentions", permission(PathRegex="("), "Sources[0].Permissions[0].HTTP: error parsing regexp"),
        ("service-intentions", permission(Header=[{"Name": "a"}]), "one of Present"),
        ("service-intentions", {"Sources": [{"Name": "a", "Action": "allow", "Namespace": "n"}]}, 'Namespace "n"'),
        ("mesh", {"TLS": {"Incoming": {"TLSMinVersion": "TLSv1_3", "TLSMaxVersion": "TLSv1_2"}}}, "above the maximum"),
        ("api-gateway", {}, "Listeners is required"),
        ("tcp-route", {"Services": [{"Name": "a"}, {"Name": "b"}]}, "only supports one service"),
        ("http-route", {"Rules": [{"Matches": [{"Method": "x"}]}]}, 'Method "X"'),
        ("inline-certificate", {"Certificate": "x"}, "not a PEM certificate"),
        ("jwt-provider", {"JSONWebKeySet": {}}, "one of Local, Remote is required"),
        ("sameness-group", {"Members": [{"Peer": "a"}, {"Peer": "a"}]}, "more than once"),
        ("rate-limit", {}, "expected one of: global"),
    ],
)
def test_invalid_newer_field_is_refused(kind: str, fields: dict[str, Any], problem: str) -> None:
    with pytest.raises(RequestFailed) as error:
        read(kind, fields)
    assert problem in error.value.text


@pytest.mark.parametrize("number", ["0x" + "f" * 5000, "-0o" + "7" * 5000, "-" + "9" * 30], ids=["hex", "octal", "decimal"])
def test_text_with_a_number_of_more_than_64_bits_is_refused(number: str) -> None:
    with pytest.raises(DecodeError, match="MaxInboundConnections"):
        read("service-defaults", {"MaxInboundConnections": number})
