"""msgspec decodes a body only if the result is that of the converters, which follow Go's rules."""

import json
import random
from functools import cache
from typing import Any, Final, get_args, get_origin

import msgspec
import pytest

from discovery.base.limits import MAX_ELEMENTS
from discovery.http.endpoints import txn
from discovery.http.request.json_body import CATALOG_RULES, Decoder, find_dropped_fields, parse_json, unwrap_optional
from discovery.model.rpc.requests import RegisterRequest
from discovery.syntax.duration import Duration, Nanoseconds
from discovery.syntax.timestamp import Timestamp

from .decoders import find_decoders

_NUMBERS: Final = (0, 1, -1, 2**53 + 1, 2**63 - 1, 2**63, -(2**63), -(2**63) - 1, 2**64, 1.0, 1.5)
_DURATIONS: Final = ("10s", "1h5m", "0", "0s", "", "0.1ns", "-1s", "1", "9" * 30 + "h", *_NUMBERS)
_VALUES: Final[dict[Any, tuple[object, ...]]] = {
    str: ("", "text", "é<\x00", "\U0001f600", "\ud800", "default"),
    bool: (True, False),
    int: _NUMBERS,
    bytes: ("", "QQ==", "QUJD", "QR==", "QQ", "QQ=", "Q===", "====", "QQ==QQ==", "QUJD=", "=QUJ", "QU\nJD", "QU JD", "-_-_"),
    Duration: _DURATIONS,
    Nanoseconds: _DURATIONS,
    Timestamp: ("", "2024-01-02T03:04:05Z", "2024-01-02T03:04:05.5+01:00", "yesterday", 1),
}
_ANY_VALUES: Final = (None, [], {}, [None], {"a": None}, {"a": [2**70]}, "", "text", True, *_NUMBERS)


def generate(kind: Any, rng: random.Random) -> Any:
    """Return a JSON value that mostly has this type."""
    kind = unwrap_optional(kind)
    if rng.random() < 0.05:
        return rng.choice(_ANY_VALUES)
    if get_origin(kind) is list:
        return [generate(get_args(kind)[0], rng) for _ in range(rng.randrange(3))]
    if get_origin(kind) is dict:
        return {rng.choice(_VALUES[str]): generate(get_args(kind)[1], rng) for _ in range(rng.randrange(3))}
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        fields = rng.choices(_list_fields(kind), k=rng.randint(1, 2))
        return {rng.choice([name] * 20 + [name.lower(), name + "X"]): generate(inner, rng) for name, inner in fields}
    return rng.choice(_VALUES.get(kind, _ANY_VALUES))


@cache
def _list_fields(kind: Any) -> list[tuple[str, Any]]:
    return [(field.encode_name, field.type) for field in msgspec.structs.fields(kind)] or [("Unknown", str)]


def describe(value: object) -> object:
    """Return a value with its types, because `1`, `True` and `Duration(1)` are equal."""
    if isinstance(value, msgspec.Struct):
        return type(value), describe(list(msgspec.structs.astuple(value)))
    if isinstance(value, dict):
        return describe([[*item] for item in value.items()]), dict
    return list(map(describe, value)) if isinstance(value, list) else (type(value), value)


def test_plain_body_has_the_result_of_the_converters() -> None:
    rng = random.Random(0)
    for decoder in sorted(find_decoders(), key=lambda each: repr(each._record_type)):
        plain = 0
        for _ in range(400):
            body = json.dumps(generate(decoder._record_type, rng)).encode()
            if (result := decoder.decode_plain(body)) is not None:
                plain += 1
                assert describe(result) == describe(decoder.convert(parse_json(body))), body
        assert plain, decoder._record_type


@pytest.mark.parametrize("value", _VALUES[bytes])
def test_plain_base64_is_valid_for_go(value: str) -> None:
    decoder = Decoder(txn.KVOperation)
    body = json.dumps({"Value": value}).encode()
    result = decoder.decode_plain(body)
    assert result is None or result == decoder.convert(parse_json(body))


@pytest.mark.parametrize(
    "body",
    [
        b'{"Node": "\xff"}',
        b'{"Node": "a"} more',
        b'{"node": "a"}',
        b'{"Service": {"Tags": [%s]}}' % b",".join([b'""'] * (MAX_ELEMENTS + 1)),
        b'{"Service": {"Proxy": {"Config": {"a": %s}}}}' % (b"[" * 70 + b"]" * 70),
        b'{"Service": %s}' % (b'{"Connect": {"SidecarService": ' * 40 + b"{}" + b"}}" * 40),
    ],
    ids=lambda body: body[:40],
)
def test_converters_get_what_needs_a_rule_or_exceeds_a_limit(body: bytes) -> None:
    assert Decoder(RegisterRequest, CATALOG_RULES).decode_plain(body) is None


def test_usual_bodies_are_plain() -> None:
    check = {"CheckID": "a", "Status": "passing", "Definition": {"HTTP": "http://a", "Interval": "10s"}}
    service = {"Service": "web", "Port": 80, "Tags": ["a"], "Meta": {"a": "b"}}
    registration = {"Node": "n", "Address": "a", "Service": service, "Check": check}
    assert Decoder(RegisterRequest, CATALOG_RULES).decode_plain(json.dumps(registration).encode())
    # Consul's Go client sends all fields.
    operation = {"Verb": "set", "Key": "a", "Value": "QQ==", "Flags": 0, "Index": 0, "Session": ""}
    assert txn._operations.decode_plain(json.dumps([{"KV": operation, "Node": None, "Service": None, "Check": None}]).encode())


@pytest.mark.parametrize(
    "check", [b'{"Interval": "1s"}', b'{"Int\\u0065rval": "1s"}', b'{"Definition": {"Other": 1}}', b'{"Name": "Token"}']
)
def test_no_warning_about_a_dropped_field_is_lost(check: bytes) -> None:
    for body in (b'{"Check": %s}' % check, b'{"Token": "a"}'):
        assert Decoder(RegisterRequest, CATALOG_RULES).decode_for_catalog(body)[1] == list(find_dropped_fields(json.loads(body)))
    body = b'[{"KV": {"Verb": "get"}}, {"Check": {"Verb": "set", "Check": %s}}]' % check
    assert txn._decode(body)[1] == list(find_dropped_fields(json.loads(body)))
