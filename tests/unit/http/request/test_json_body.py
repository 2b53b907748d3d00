"""Decoding of JSON bodies by Go's rules."""

import msgspec
import pytest

from discovery.http.request import json_body
from discovery.http.request.json_body import PROXY_RULES, DecodeError, Decoder, FieldRules, parse_json
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.records import (
    CheckDefinition,
    Connect,
    Coordinate,
    DirEntry,
    Expose,
    ExposePath,
    HealthCheck,
    Proxy,
    ServiceAddress,
    Upstream,
    Weights,
)
from discovery.model.rpc.requests import RegisterRequest
from discovery.syntax.duration import Duration

register = Decoder(RegisterRequest)
service = Decoder(ServiceSpec)
check = Decoder(CheckSpec)


def test_field_names_match_in_any_case() -> None:
    body = register.decode(b'{"NODE":"n","address":"a","NodeMeta":{"K":"v"},"service":{"serviCE":"w","port":80}}')
    assert (body.node, body.address, body.node_meta) == ("n", "a", {"K": "v"})
    assert body.service is not None
    assert (body.service.service, body.service.port, body.service.tags) == ("w", 80, [])


def test_null_becomes_zero_value() -> None:
    body = service.decode(
        b'{"Name":null,"Tags":null,"Port":null,"Meta":null,"Check":null,"EnableTagOverride":null,"Weights":null}'
    )
    assert body == ServiceSpec()
    assert service.decode(b"null") == ServiceSpec()


def test_missing_fields_of_nested_record_are_zero() -> None:
    assert service.decode(b'{"Weights":{"Passing":5}}').weights == Weights(passing=5, warning=0)


@pytest.mark.parametrize(
    ("text", "nanoseconds"),
    [
        (b'"10s"', 10**10),
        (b'"1.5h"', 5400 * 10**9),
        (b'"300ms"', 3 * 10**8),
        (b"5000", 5000),
        (b'""', 0),
        (b"null", 0),
        (b"1e9", 10**9),
    ],
)
def test_duration_may_be_text_or_nanoseconds(text: bytes, nanoseconds: int) -> None:
    assert check.decode(b'{"Interval":%s}' % text).interval == Duration(nanoseconds)


def test_optional_zero_duration_becomes_none() -> None:
    assert Decoder(CheckDefinition).decode(b'{"Interval":"0s"}').interval is None


def test_nested_records_lists_and_maps_are_decoded() -> None:
    body = service.decode(b'{"TaggedAddresses":{"lan":{"Address":"a","Port":1}},"Checks":[{"TTL":"1s"},null]}')
    assert body.tagged_addresses == {"lan": ServiceAddress("a", 1)}
    assert body.checks == [CheckSpec(ttl=Duration(10**9)), CheckSpec()]


def test_bytes_are_decoded_from_base64() -> None:
    assert Decoder(DirEntry).decode(b'{"Value":"aGVsbG8="}').value == b"hello"


def test_integer_is_accepted_for_float_field() -> None:
    assert Decoder(Coordinate).decode(b'{"Vec":[1,0.5],"Error":1}') == Coordinate(vec=[1.0, 0.5], error=1.0)


def test_data_after_json_value_is_ignored() -> None:
    assert service.decode(b' {"Name":"w"} trailing').name == "w"


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (b"", "EOF"),
        (b" \n", "EOF"),
        (b"hello", "invalid character 'h' looking for beginning of value"),
        (b'{"Name":', "unexpected EOF"),
        (b'{"Name"', "unexpected EOF"),
        (b'{"Name":"a",}', "invalid character '}' looking for beginning of object key string"),
        (b'{"Tags":["a", ]}', "invalid character ']' looking for beginning of value"),
        (b"{'a':1}", "invalid character '\\'' looking for beginning of object key string"),
        (b'{"Name":"a" "b"}', "invalid character '\"' after object key:value pair"),
        (b"[]", "json: cannot unmarshal array into Go value of type ServiceSpec"),
        (b'{"Bogus":1}', 'json: unknown field "Bogus"'),
        (b'{"Check":{"Bogus":1}}', 'json: unknown field "Bogus"'),
        (b'{"Port":"80"}', "json: cannot unmarshal string into Go struct field .Port of type int"),
        (b'{"Port":80.5}', "json: cannot unmarshal number 80.5 into Go struct field .Port of type int"),
        (b'{"Port":true}', "json: cannot unmarshal bool into Go struct field .Port of type int"),
        (b'{"Name":1}', "json: cannot unmarshal number into Go struct field .Name of type string"),
        (b'{"Tags":"a"}', "json: cannot unmarshal string into Go struct field .Tags of type []string"),
        (b'{"Tags":[1]}', "json: cannot unmarshal number into Go struct field .Tags of type string"),
        (b'{"Meta":{"a":1}}', "json: cannot unmarshal number into Go struct field .Meta of type string"),
        (b'{"EnableTagOverride":"yes"}', "json: cannot unmarshal string into Go struct field .EnableTagOverride of type bool"),
        (b'{"Check":{"TTL":"x"}}', 'time: invalid duration "x"'),
        (b'{"Port":NaN}', "invalid character 'N' looking for beginning of value"),
        (b"[" * 100_000, "exceeded max depth"),
    ],
)
def test_invalid_body_raises_go_error_text(body: bytes, text: str) -> None:
    with pytest.raises(DecodeError) as caught:
        service.decode(body)
    assert str(caught.value) == text


@pytest.mark.parametrize("number", [2**63, 2**64, -(2**63) - 1, 10**4000])
def test_number_out_of_range_is_refused(number: int) -> None:
    with pytest.raises(DecodeError, match="cannot unmarshal number"):
        service.decode(b'{"Port":1%s}' % (b"0" * 4000) if number == 10**4000 else b'{"Port":%d}' % number)


def test_unsigned_fields_refuse_negative_numbers() -> None:
    entry = Decoder(DirEntry)
    assert entry.decode(b'{"Flags":%d}' % (2**64 - 1)).flags == 2**64 - 1
    for body in (b'{"Flags":-1}', b'{"ModifyIndex":-1}', b'{"Flags":1.5}', b'{"Flags":%d}' % 2**64):
        with pytest.raises(DecodeError, match=r"cannot unmarshal number .* of type uint64"):
            entry.decode(body)


def test_managed_proxy_is_accepted_and_ignored() -> None:
    body = Decoder(ServiceSpec, PROXY_RULES).decode(b'{"Connect":{"Native":true,"Proxy":{"Command":["x"]}}}')
    assert body.connect == Connect(native=True)


def test_opaque_values_are_limited_to_encodable_ones() -> None:
    opaque = Decoder(Upstream)
    body = b'{"Config":{"a":[100000000000000000000,18446744073709551615,-1,0.5,null],"\\ud800":{"b":"\\udfff"}}}'
    assert opaque.decode(body).config == {"a": [1e20, 2**64 - 1, -1, 0.5, None], "\ufffd": {"b": "\ufffd"}}
    for number in (b"1e999", b"9" * 400):
        with pytest.raises(DecodeError, match=f"cannot unmarshal number {number[:20].decode()} into Go value of type float64"):
            opaque.decode(b'{"Config":{"a":%s}}' % number)


def test_invalid_base64_is_refused() -> None:
    with pytest.raises(DecodeError, match="illegal base64 data"):
        Decoder(DirEntry).decode(b'{"Value":"%%"}')


def test_invalid_unicode_is_replaced() -> None:
    assert service.decode(b'{"Name":"a\\ud800b"}').name == "a�b"
    assert service.decode(b'{"Name":"a\xffb"}').name == "a�b"
    with pytest.raises(DecodeError, match='json: unknown field "a�b"'):
        service.decode(b'{"a\\ud800b":null}')


def test_field_rules_allow_snake_case_and_hide_fields() -> None:
    decoder = Decoder(CheckSpec, {CheckSpec: FieldRules(snake_case=("tls_skip_verify",), hidden=("id",))})
    assert decoder.decode(b'{"tls_skip_verify":true}').tls_skip_verify
    for body in (b'{"ID":"x"}', b'{"alias_service":"x"}'):
        with pytest.raises(DecodeError, match="unknown field"):
            decoder.decode(body)


def test_proxy_fields_accept_snake_case_names() -> None:
    decoder = Decoder(ServiceSpec, PROXY_RULES)
    body = b"""{"Connect": {"sidecar_service": {}}, "Proxy": {"destination_service_name": "a", "local_service_port": 1,
        "Upstreams": [{"destination_name": "b", "local_bind_port": 2}], "Expose": {"Paths": [{"listener_port": 3}]}}}"""
    spec = decoder.decode(body)
    assert spec.connect == Connect(sidecar_service={})
    proxy = Proxy("a", local_service_port=1, upstreams=[Upstream(destination_name="b", local_bind_port=2)])
    assert spec.proxy == msgspec.structs.replace(proxy, expose=Expose(paths=[ExposePath(listener_port=3)]))
    with pytest.raises(DecodeError, match='unknown field "mesh_gateways"'):
        decoder.decode(b'{"Proxy": {"mesh_gateways": {}}}')


def test_empty_optional_collections_become_none() -> None:
    proxy = Decoder(Proxy).decode(b'{"Config": {}, "Upstreams": [{"Config": {}}], "Expose": {"Paths": []}}')
    assert (proxy.config, proxy.expose.paths, proxy.upstreams and proxy.upstreams[0].config) == (None, None, {})


def test_unknown_fields_can_be_ignored() -> None:
    assert Decoder(HealthCheck, {HealthCheck: FieldRules(ignore_unknown=True)}).decode(b'{"Bogus":{},"Name":"c"}').name == "c"


def nest(levels: int, opening: bytes = b'{"a":', closing: bytes = b"}") -> bytes:
    return opening * levels + b"1" + closing * levels


@pytest.mark.parametrize("levels", [65, 500, 986, 5000])
@pytest.mark.parametrize(
    ("opening", "closing"), [(b'{"a":', b"}"), (b"[", b"]"), (b'[{"a":', b"}]"), (b'[1,{"b":{},"a":', b"}]")]
)
def test_deeply_nested_body_is_refused(levels: int, opening: bytes, closing: bytes) -> None:
    with pytest.raises(DecodeError, match="exceeded max depth"):
        parse_json(nest(levels, opening, closing))


@pytest.mark.parametrize(
    "body",
    [
        nest(64),
        b"[" + b",".join([nest(20)] * 100) + b"]",
        msgspec.json.encode(["[" * 100, "{" * 100, '"' + "[" * 70, "\\" + "[]" * 100, "[" * 100 + '\\"']),
    ],
)
def test_brackets_in_strings_and_siblings_are_not_levels(body: bytes) -> None:
    assert parse_json(body) == msgspec.json.decode(body)


@pytest.mark.parametrize("body", [b"[" * 70 + b"]" * 60, b'{"a":"' + b"[" * 100, b'["' + b'\\"[' * 100, b"{" * 70 + b"[]"])
def test_malformed_body_with_many_brackets_gets_syntax_error(body: bytes) -> None:
    with pytest.raises(DecodeError, match=r"unexpected EOF|invalid character"):
        parse_json(body)


@pytest.mark.parametrize("part_bytes", range(1, 9))
def test_levels_are_counted_across_the_parts_of_a_long_body(part_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_body, "_PART_BYTES", part_bytes)
    string = msgspec.json.encode('[\\"[\\\\' * 20)
    allowed = b"[%b,%b,%b]" % (string, nest(63), string)
    assert parse_json(allowed) == msgspec.json.decode(allowed)
    with pytest.raises(DecodeError, match="exceeded max depth"):
        parse_json(b"[%b,%b]" % (string, nest(64)))


@pytest.mark.parametrize("element", [b"1,", b'"",', b"{},", b"[],", b"1.5,", nest(60, b"[", b"]") + b","])
def test_body_of_tiny_values_is_refused(element: bytes) -> None:
    with pytest.raises(DecodeError, match="more than 131072 values"):
        parse_json(b"[" + element * 1_000_000 + b"1]")
