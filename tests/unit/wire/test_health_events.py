"""Conversion of catalog records to Consul's protobuf messages."""

from discovery.model import records
from discovery.wire import consul_messages as m
from discovery.wire.health_events import encode_instance, encode_struct
from tests.framework.operations import protobuf_fields


def test_each_message_field_is_an_attribute_of_its_record() -> None:
    messages = m.Node.DESCRIPTOR.file.message_types_by_name
    names = set(messages) & set(vars(records)) - {"Duration"}
    assert {"Node", "ExposePath", "PeerMeta"} <= names
    for name in names:
        assert set(messages[name].fields_by_name) <= {*getattr(records, name).__struct_fields__, "raft_index", "enterprise_meta"}


def test_values_that_protobuf_rejects_are_still_encoded() -> None:
    service = records.NodeService(id="a\ud800", tags=["\udcff", ""], port=-1, weights=records.Weights(2**64 + 1, 2**40))
    decoded = m.CheckServiceNode.FromString(encode_instance(records.CheckServiceNode(records.Node(), service, []))).service
    assert (decoded.id, decoded.tags, decoded.port) == ("a?", ["?", ""], 2**64 - 1)
    assert decoded.weights == m.Weights(passing=1, warning=2**40)


def test_deeply_nested_config_is_encoded() -> None:
    config: dict[str, object] = {"\ud800": [b"\xff", "\ud800", 2**70]}
    for _ in range(60):
        config = {"a": [config]}
    assert encode_struct(config) == protobuf_fields.encode_struct(config)
