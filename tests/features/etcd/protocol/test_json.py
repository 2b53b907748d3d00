"""The messages, and their conversion from and to JSON. protobuf's own converter is the reference."""

import json

import pytest
from google.protobuf.json_format import MessageToDict, MessageToJson

from discovery.features.etcd.api import messages
from discovery.features.etcd.api.gateway import to_json
from discovery.features.etcd.api.gateway.from_json import ObjectSplitter, decode_request
from discovery.features.etcd.api.methods import METHODS
from discovery.wire.grpc import GrpcError, Status
from tests.features.etcd.configuration.samples import example


@pytest.mark.parametrize("choice", range(5))
def test_every_request(choice):
    for method in METHODS.values():
        request = method.request(**example(method.request.DESCRIPTOR, choice))
        for style in (False, True):
            text = MessageToJson(request, preserving_proto_field_name=style, use_integers_for_enums=style)
            assert decode_request(method.request, text.encode(), 8192) == request.SerializeToString()


@pytest.mark.parametrize("choice", range(4))
def test_every_response_at_once_and_in_parts(choice, monkeypatch):
    monkeypatch.setattr(to_json, "MAX_STEP_BYTES", 0)
    for method in METHODS.values():
        response = method.response(**example(method.response.DESCRIPTOR, choice))
        text = to_json.encode_response(method.response, response.SerializeToString())
        assert json.loads(text) == MessageToDict(response, preserving_proto_field_name=True)
        assert b"".join(to_json.encode_in_parts(method.response, memoryview(response.SerializeToString()))) == text


HOSTILE = {
    "deep lists": b'{"a":' + b"[" * 5000,
    "deep messages": b'{"success":[{"request_txn":' * 60 + b"{}" + b"}]}" * 60,
    "many values": b'{"compare":[' + b"{}," * 9000 + b"{}]}",
    "long number": b'{"compare":[{"version":' + b"9" * 5000 + b"}]}",
    "large exponent": b'{"compare":[{"version":"1e999999999"}]}',
    "surrogate": b'{"compare":[{"key":"\\ud800"}]}',
    "not UTF-8": b'{"\xff":1}',
}


@pytest.mark.parametrize("name", HOSTILE)
def test_hostile_requests(name):
    with pytest.raises(GrpcError) as refusal:
        decode_request(messages.TxnRequest, HOSTILE[name], 8192)
    assert refusal.value.status == Status.INVALID_ARGUMENT


@pytest.mark.parametrize("size", [1, 2, 3, 100])
def test_objects_are_found_wherever_the_stream_is_divided(size):
    objects = [rb'{"a":"}\"{\\"}', b'\n{"b":{"c":[{}]}}', b"{}"]
    data, splitter = b"".join(objects), ObjectSplitter()
    assert [found for start in range(0, len(data), size) for found in splitter.split(data[start : start + size])] == objects
