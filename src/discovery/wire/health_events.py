"""Conversion between catalog records and the messages of Consul's health stream."""

from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, Final, NamedTuple

from google.protobuf.descriptor import Descriptor

from discovery.model import records
from discovery.model.rpc.requests import ServiceSpecificRequest

from . import consul_messages as m
from .protobuf import InvalidMessage, decode

NEW_SNAPSHOT_FOLLOWS: Final = m.Event(new_snapshot_follows=True).SerializeToString()
"""Event that makes a client drop its instances, because a new snapshot follows.

Clients accept it only as the first event of a call that resumes at an index.
"""

_ALWAYS_PRESENT: Final = {each.DESCRIPTOR for each in (m.Duration, m.TransparentProxy, m.AccessLogs, m.HeaderValues)}
"""Messages that Consul sends even if they are empty, although a record has no value for them."""
_INLINED: Final = {m.RaftIndex.DESCRIPTOR, m.EnterpriseMeta.DESCRIPTOR}
"""Messages whose fields are attributes of the enclosing record."""


class _MapEntry(NamedTuple):
    key: str
    value: object


def decode_request(data: bytes) -> ServiceSpecificRequest:
    """Decode the request with which a client subscribes to a service.

    `min_query_index` of the result is the index up to which the client already has the data. Raises `InvalidMessage`.
    """
    request = decode(m.SubscribeRequest, data)
    if request.topic not in (request.SERVICE_HEALTH, request.MESH_HEALTH):
        raise InvalidMessage(f"unknown topic {request.topic}, expected ServiceHealth or ServiceHealthConnect")
    subject = request.subject if request.subject.ByteSize() else request
    if not subject.key:
        raise InvalidMessage("Key is required")
    for field, value in {"namespace": subject.namespace, "partition": subject.partition}.items():
        if not records.is_default_scope(records.NodeService, field, value):
            raise InvalidMessage(f"{field} {value!r} does not exist, this cluster has no namespaces or partitions")
    return ServiceSpecificRequest(
        service_name=subject.key,
        peer_name=subject.peer_name,
        connect=request.topic == request.MESH_HEALTH,
        token=request.token,
        min_query_index=request.index,
        datacenter=request.datacenter,
    )


def encode_update(instance: records.CheckServiceNode, is_removed: bool) -> bytes:
    """Encode the event for one instance, without its index."""
    if is_removed:
        instance = records.CheckServiceNode(
            records.Node(node=instance.node.node, peer_name=instance.node.peer_name), instance.service, []
        )
    return m.Event(update=m.HealthUpdate(is_removed=is_removed, instance=encode_instance(instance))).SerializeToString()


def encode_instance(instance: records.CheckServiceNode) -> bytes:
    """Encode a `CheckServiceNode`, which cluster peers exchange too."""
    return m.CheckServiceNode(**_convert_record(m.CheckServiceNode.DESCRIPTOR, instance)).SerializeToString()


def encode_events(index: int, updates: Sequence[bytes], is_snapshot: bool) -> list[bytes]:
    """Return the encoded events for `updates`, which are results of `encode_update`.

    All updates of one change go into one event, so that clients never see half of a change.
    """
    # Concatenating two encoded messages merges their fields.
    start = m.Event(index=index).SerializeToString()
    events = [start + update for update in updates]
    if is_snapshot:
        return [*events, m.Event(index=index, end_of_snapshot=True).SerializeToString()]
    return events if len(events) < 2 else [m.Event(index=index, batch=m.EventBatch(events=events)).SerializeToString()]


@cache
def _list_fields(descriptor: Descriptor) -> list[tuple[str, Descriptor | None, bool]]:
    return [(field.name, field.message_type, field.is_repeated) for field in descriptor.fields]


def _convert_record(descriptor: Descriptor, record: object) -> dict[str, Any]:
    """Return the arguments for a message's constructor. Each comes from the record's attribute with the same name."""
    fields: dict[str, object] = {}
    for name, kind, is_repeated in _list_fields(descriptor):
        if kind in _INLINED:
            fields[name] = _convert_record(kind, record)
        elif not (value := getattr(record, name)):
            if kind in _ALWAYS_PRESENT:
                fields[name] = {}
        elif is_repeated:
            items = map(_MapEntry._make, value.items()) if isinstance(value, dict) else value
            fields[name] = [_convert_value(kind, item) for item in items]
        else:
            fields[name] = _convert_value(kind, value)
    return fields


def _convert_value(kind: Descriptor | None, value: object) -> object:
    if isinstance(value, str):
        # The library rejects the whole message if one string has a lone surrogate.
        return value.encode(errors="replace")
    if isinstance(value, int):
        if kind is None:
            return value if isinstance(value, bool) else value % 2**64
        seconds, nanos = divmod(abs(value), 10**9)
        return m.Duration(seconds=seconds, nanos=nanos) if value > 0 else m.Duration(seconds=-seconds, nanos=-nanos)
    if isinstance(value, dict):
        return encode_struct(value)
    if isinstance(value, list):
        return m.HeaderValues(values=[item.encode(errors="replace") for item in value])
    return _convert_record(kind, value)


def encode_struct(values: Mapping[str, object]) -> bytes:
    """Encode a JSON object as `google.protobuf.Struct`."""
    entries = [m.StructEntry(key=str(key).encode(errors="replace"), value=_build_value(value)) for key, value in values.items()]
    return m.Struct(fields=entries).SerializeToString()


def _build_value(value: object) -> m.Value:
    match value:
        case None:
            return m.Value(null_value=0)
        case bool():
            return m.Value(bool_value=value)
        case int() | float():
            return m.Value(number_value=value)
        case dict():
            return m.Value(struct_value=encode_struct(value))
        case list() | tuple():
            return m.Value(list_value=m.ListValue(values=[_build_value(item) for item in value]).SerializeToString())
    text = value.decode(errors="replace") if isinstance(value, bytes) else str(value)
    return m.Value(string_value=text.encode(errors="replace"))
