"""Messages between the leaders of two peered clusters. Source: the field numbers of Consul 1.16.4.

A peer is not trusted, so the decoders limit the number of fields, and thereby the time of each step. They drop the fields that an
import does not use, and raise `InvalidMessage`. Whether the values make sense is decided in `importer.py`.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from discovery.model import records
from discovery.syntax.varint import read_varint
from discovery.wire.protobuf import InvalidMessage, Message, encode_message

EXCHANGE_SECRET_PATH: Final = "/hashicorp.consul.internal.peerstream.PeerStreamService/ExchangeSecret"
STREAM_RESOURCES_PATH: Final = "/hashicorp.consul.internal.peerstream.PeerStreamService/StreamResources"

SERVICE: Final = "type.googleapis.com/hashicorp.consul.internal.peerstream.ExportedService"
SERVICE_LIST: Final = "type.googleapis.com/hashicorp.consul.internal.peerstream.ExportedServiceList"
TRUST_BUNDLE: Final = "type.googleapis.com/hashicorp.consul.internal.peering.PeeringTrustBundle"
SERVER_ADDRESSES: Final = "type.googleapis.com/hashicorp.consul.internal.peering.PeeringServerAddresses"
TYPE_URLS: Final = (SERVICE, SERVICE_LIST, TRUST_BUNDLE, SERVER_ADDRESSES)
RESOURCE_IDS: Final = {SERVICE_LIST: "exported-service-list", TRUST_BUNDLE: "roots", SERVER_ADDRESSES: "server-addrs"}
"""ID of the only resource of each type. The ID of a service is its name."""

UPSERT: Final = 1
MAX_MESSAGE_BYTES: Final = 8 * 2**20
MAX_INSTANCES: Final = 20_000
"""Limit for the instances of a service."""

_MAX_FIELDS: Final = 32
"""Limit for a message without repeated fields. It leaves space for fields of later releases."""
_MAX_LIST_FIELDS: Final = 512
"""Limit for a node or a service with its tags and metadata, and for the short lists."""
_MAX_TEXT_BYTES: Final = 32 * 1024
"""Length at which a text is cut. The importer still refuses it as too long, but need not change the case of megabytes first."""


class _Message(Message):
    def get_text(self, number: int) -> str:
        data = self.get_bytes(number)
        return data[:_MAX_TEXT_BYTES].decode(errors="ignore") if len(data) > _MAX_TEXT_BYTES else super().get_text(number)


@dataclass(frozen=True, slots=True)
class Open:
    """First message of the dialer. `peer_id` is the acceptor's ID of the peering, and `datacenter` is the dialer's."""

    peer_id: str
    secret: str = field(repr=False)
    datacenter: str = ""
    partition: str = ""


@dataclass(frozen=True, slots=True)
class Request:
    """Subscription to a type, or the acknowledgement of the response with `nonce`. `error` is a gRPC status and a text."""

    type_url: str
    nonce: str = ""
    peer_id: str = ""
    error: tuple[int, str] | None = None


@dataclass(frozen=True, slots=True)
class Response:
    """Current content of one resource. `content` is an encoded message of the type `type_url`."""

    type_url: str
    resource_id: str
    content: bytes | None
    nonce: str = ""
    operation: int = UPSERT


@dataclass(frozen=True, slots=True)
class Terminated:
    """Notice that the sender has deleted the peering."""


@dataclass(frozen=True, slots=True)
class Heartbeat:
    pass


StreamMessage: TypeAlias = Open | Request | Response | Terminated | Heartbeat


def encode_exchange_request(peer_id: str, establishment_secret: str) -> bytes:
    return encode_message({1: peer_id, 2: establishment_secret})


def decode_exchange_request(data: bytes) -> tuple[str, str]:
    """Return the acceptor's ID of the peering, and the establishment secret."""
    request = _Message(data, _MAX_FIELDS)
    return request.get_text(1), request.get_text(2)


def encode_exchange_reply(stream_secret: str) -> bytes:
    return encode_message({1: stream_secret})


def decode_exchange_reply(data: bytes) -> str:
    """Return the stream secret."""
    return _Message(data, _MAX_FIELDS).get_text(1)


def encode(message: StreamMessage) -> bytes:
    """Encode a message of the stream."""
    match message:
        case Open():
            remote = encode_message({1: message.partition, 2: message.datacenter})
            return encode_message({1: encode_message({1: message.peer_id, 2: message.secret, 3: remote})})
        case Request():
            error = None if message.error is None else encode_message({1: message.error[0], 2: message.error[1]})
            return encode_message({2: encode_message({1: message.peer_id, 2: message.nonce, 3: message.type_url, 5: error})})
        case Response():
            content = None if message.content is None else encode_message({1: message.type_url, 2: message.content or None})
            fields = {1: message.nonce, 2: message.type_url, 3: message.resource_id}
            return encode_message({3: encode_message({**fields, 4: content, 5: message.operation})})
        case Terminated():
            return encode_message({4: b""})
        case Heartbeat():
            return encode_message({5: b""})


def decode(data: bytes) -> StreamMessage | None:
    """Decode a message of the stream. Return None for a kind that this release does not know."""
    outer = _Message(data, _MAX_FIELDS)
    kinds = [number for number in range(1, 6) if outer.get_repeated(number)]
    if len(kinds) > 1:
        raise InvalidMessage("it has several payloads, expected one")
    if not kinds:
        return None
    inner = _get_message(outer, kinds[0])
    match kinds[0]:
        case 1:
            remote = _get_message(inner, 3)
            return Open(inner.get_text(1), inner.get_text(2), datacenter=remote.get_text(2), partition=remote.get_text(1))
        case 2:
            status = _get_message(inner, 5)
            error = (status.get_integer(1), status.get_text(2)) if inner.get_repeated(5) else None
            return Request(inner.get_text(3), nonce=inner.get_text(2), peer_id=inner.get_text(1), error=error)
        case 3:
            type_url = inner.get_text(2)
            resource = _get_message(inner, 4)
            content = resource.get_bytes(2) if inner.get_repeated(4) and resource.get_text(1) == type_url else None
            return Response(type_url, inner.get_text(3), content, inner.get_text(1), inner.get_integer(5))
        case 4:
            return Terminated()
    return Heartbeat()


def encode_list(items: Sequence[str | bytes]) -> bytes:
    """Encode the content of the list of services, of the server addresses, or of a service from its encoded instances."""
    return encode_message({1: items})


def split_list(content: bytes) -> Iterator[bytes]:
    """Yield the items that `encode_list` has encoded. The caller limits their number, and may pause between them."""
    position = other_fields = 0
    while position < len(content):
        try:
            tag, position = read_varint(content, position)
            size, start = read_varint(content, position) if tag & 7 in (0, 2) else (0, position)
        except IndexError:
            raise InvalidMessage("an integer has no end") from None
        # The ends of the wire types: an integer, 8 bytes, bytes after their length, 4 bytes.
        position = {0: start, 1: position + 8, 2: start + size, 5: position + 4}.get(tag & 7, -1)
        if not 0 <= position <= len(content):
            raise InvalidMessage("a field is incomplete, or has an unknown wire type")
        if tag == 1 << 3 | 2:
            yield content[start:position]
        elif (other_fields := other_fields + 1) > _MAX_FIELDS:
            raise InvalidMessage("it has too many fields")


def decode_text(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise InvalidMessage("an item of a list is not UTF-8") from None


def decode_list(content: bytes) -> list[str]:
    """Decode a short list of texts, such as the server addresses."""
    return _get_texts(_Message(content, _MAX_LIST_FIELDS), 1)


def encode_trust_bundle(trust_domain: str, root_pems: Iterable[str]) -> bytes:
    return encode_message({1: trust_domain, 4: list(root_pems)})


def decode_trust_bundle(content: bytes) -> tuple[str, list[str], str]:
    """Return the trust domain, the roots in PEM format, and the exported partition."""
    bundle = _Message(content, _MAX_LIST_FIELDS)
    return bundle.get_text(1), _get_texts(bundle, 4), bundle.get_text(5)


def decode_instance(data: bytes) -> records.CheckServiceNode:
    instance = _Message(data, _MAX_FIELDS)
    node, service = (_Message(instance.get_bytes(number), _MAX_LIST_FIELDS) for number in (1, 2))
    # Exporters send one check. Several share the limit.
    encoded = instance.get_repeated(3)
    checks = [_decode_check(_Message(each, max(_MAX_FIELDS, _MAX_LIST_FIELDS // len(encoded)))) for each in encoded]
    return records.CheckServiceNode(_decode_node(node), _decode_service(service), checks)


def _get_message(parent: _Message, number: int) -> _Message:
    return _Message(parent.get_bytes(number), _MAX_FIELDS)


def _get_texts(message: _Message, number: int) -> list[str]:
    return list(map(decode_text, message.get_repeated(number)))


def _get_entries(message: _Message, number: int) -> list[_Message]:
    return [_Message(entry, 4) for entry in message.get_repeated(number)]


def _get_map(message: _Message, number: int) -> dict[str, str] | None:
    return {entry.get_text(1): entry.get_text(2) for entry in _get_entries(message, number)} or None


def _decode_locality(parent: _Message, number: int) -> records.Locality | None:
    locality = _get_message(parent, number)
    return records.Locality(locality.get_text(1), locality.get_text(2)) if parent.get_bytes(number) else None


def _decode_node(node: _Message) -> records.Node:
    return records.Node(
        id=node.get_text(1),
        node=node.get_text(2),
        address=node.get_text(3),
        datacenter=node.get_text(4),
        tagged_addresses=_get_map(node, 5),
        meta=_get_map(node, 6),
        locality=_decode_locality(node, 10),
    )


def _decode_service(service: _Message) -> records.NodeService:
    weights = _get_message(service, 8)
    proxy = _Message(service.get_bytes(11), _MAX_LIST_FIELDS)
    addresses = {entry.get_text(1): _Message(entry.get_bytes(2), 4) for entry in _get_entries(service, 15)}
    connect = records.NO_CONNECT
    if encoded := _get_message(service, 12).get_bytes(4):
        meta = _Message(encoded, _MAX_LIST_FIELDS)
        connect = records.Connect(peer_meta=records.PeerMeta(_get_texts(meta, 1), _get_texts(meta, 2), meta.get_text(3)))
    return records.NodeService(
        kind=service.get_text(1),
        id=service.get_text(2),
        service=service.get_text(3),
        tags=_get_texts(service, 4),
        address=service.get_text(5),
        tagged_addresses={tag: records.ServiceAddress(each.get_text(1), each.get_integer(2)) for tag, each in addresses.items()}
        or None,
        meta=_get_map(service, 6),
        port=service.get_integer(7),
        weights=records.Weights(weights.get_integer(1), weights.get_integer(2)) if service.get_bytes(8) else None,
        enable_tag_override=bool(service.get_integer(9)),
        proxy=records.Proxy(destination_service_name=proxy.get_text(1), destination_service_id=proxy.get_text(2)),
        connect=connect,
        socket_path=service.get_text(17),
        locality=_decode_locality(service, 19),
    )


def _decode_check(check: _Message) -> records.HealthCheck:
    return records.HealthCheck(
        node=check.get_text(1),
        check_id=check.get_text(2),
        name=check.get_text(3),
        status=check.get_text(4),
        notes=check.get_text(5),
        service_id=check.get_text(7),
        service_name=check.get_text(8),
    )
