"""Limits for untrusted protobuf messages."""

import pytest
from google.protobuf.any_pb2 import Any
from google.protobuf.descriptor_pb2 import DescriptorProto, SourceCodeInfo
from google.protobuf.struct_pb2 import Struct
from hypothesis import given
from hypothesis import strategies as st

from discovery.wire.protobuf import InvalidMessage, MessageTooLarge, decode
from tests.framework.operations.protobuf_fields import encode_map, encode_message


@pytest.mark.parametrize(
    ("kind", "data", "count"),
    [
        pytest.param(DescriptorProto, encode_message({10: [""] * 50}), 50, id="strings"),
        pytest.param(DescriptorProto, encode_message({7: [b""] * 50}), 50, id="singular field that is repeated"),
        pytest.param(SourceCodeInfo, encode_message({1: encode_message({1: bytes(50)})}), 52, id="packed"),
        pytest.param(Struct, encode_message({1: encode_map({"a": b"", "b": b""})}), 6, id="map"),
        pytest.param(Struct, (b"\x78\0" + b"\x79" + bytes(8) + b"\x7a\1\xff" + b"\x7d" + bytes(4)) * 5, 20, id="unknown"),
        pytest.param(Any, encode_message({1: "type", 2: b"\n\0" * 500}), 2, id="opaque payload"),
    ],
)
def test_every_kind_of_field_counts(kind, data: bytes, count: int) -> None:
    assert decode(kind, data, max_fields=count, max_bytes=len(data)) == kind.FromString(data)
    with pytest.raises(MessageTooLarge, match="too many fields"):
        decode(kind, data, max_fields=count - 1)
    with pytest.raises(MessageTooLarge, match="bytes"):
        decode(kind, data, max_bytes=len(data) - 1)


def encode_tree(children: list) -> bytes:
    return encode_message({3: [encode_tree(child) for child in children]})


@given(st.recursive(st.just([]), st.lists, max_leaves=20))
def test_nested_messages_share_one_limit(tree: list) -> None:
    count = str(tree).count("[")
    decode(DescriptorProto, encode_tree([tree]), max_fields=count)
    with pytest.raises(MessageTooLarge):
        decode(DescriptorProto, encode_tree([tree]), max_fields=count - 1)


@pytest.mark.parametrize("max_fields", [3000, 10**6], ids=["scanned", "not scanned"])
def test_deep_nesting_is_rejected(max_fields: int) -> None:
    data = b""
    for _ in range(2000):
        data = encode_message({3: data})
    for nested in (data, b"\x7b" * 2000 + b"\x7c" * 2000):
        with pytest.raises(InvalidMessage):
            decode(DescriptorProto, nested, max_fields=max_fields)


@pytest.mark.parametrize("max_fields", [1, 100], ids=["scanned", "not scanned"])
@pytest.mark.parametrize("data", [b"\n\1\xff", b"\n\5a", b"\x08\x80", b"\x0f\0", b"\2\1a", b"\xfa" + b"\xff" * 8 + b"\x7f\1a"])
def test_malformed_message_is_rejected(data: bytes, max_fields: int) -> None:
    with pytest.raises(InvalidMessage):
        decode(Any, data, max_fields=max_fields)
