"""Messages between the leaders of two peered clusters. `messages.proto` defines their encoding.

A peer is not trusted, so the decoders limit the number of fields, and thereby the time of each step. They drop the fields that an
import does not use, and raise `InvalidMessage`. Whether the values make sense is decided in `importer.py`.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from discovery.model import records
from discovery.wire import protobuf
from discovery.wire.protobuf import InvalidMessage

from . import messages as m
from .schema import MAX_MESSAGE_BYTES

SERVICE: Final = "type.googleapis.com/hashicorp.consul.internal.peerstream.ExportedService"
SERVICE_LIST: Final = "type.googleapis.com/hashicorp.consul.internal.peerstream.ExportedServiceList"
TRUST_BUNDLE: Final = "type.googleapis.com/hashicorp.consul.internal.peering.PeeringTrustBundle"
SERVER_ADDRESSES: Final = "type.googleapis.com/hashicorp.consul.internal.peering.PeeringServerAddresses"
TYPE_URLS: Final = (SERVICE, SERVICE_LIST, TRUST_BUNDLE, SERVER_ADDRESSES)
RESOURCE_IDS: Final = {SERVICE_LIST: "exported-service-list", TRUST_BUNDLE: "roots", SERVER_ADDRESSES: "server-addrs"}
"""ID of the only resource of each type. The ID of a service is its name."""

UPSERT: Final = 1
MAX_INSTANCES: Final = 20_000
"""Limit for the instances of a service."""

_MAX_UNKNOWN_FIELDS: Final = 32
"""Maximum number of fields from later releases between the items of a list."""
_MAX_LIST_ITEMS: Final = 512
"""Maximum length of the short lists, such as an instance's tags."""
_MAX_INSTANCE_FIELDS: Final = 4096
_MAX_TEXT_LENGTH: Final = 16 * 1024
"""Length at which a text is cut. The importer still rejects it as too long, but need not change the case of megabytes first."""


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


type StreamMessage = Open | Request | Response | Terminated | Heartbeat


def encode_exchange_request(peer_id: str, establishment_secret: str) -> bytes:
    return m.ExchangeRequest(peer_id=peer_id, establishment_secret=establishment_secret).SerializeToString()


def decode_exchange_request(data: bytes) -> tuple[str, str]:
    """Return the acceptor's ID of the peering, and the establishment secret."""
    request = protobuf.decode(m.ExchangeRequest, data)
    return request.peer_id, request.establishment_secret


def encode_exchange_reply(stream_secret: str) -> bytes:
    return m.ExchangeReply(stream_secret=stream_secret).SerializeToString()


def decode_exchange_reply(data: bytes) -> str:
    """Return the stream secret."""
    return protobuf.decode(m.ExchangeReply, data, max_bytes=_MAX_TEXT_LENGTH).stream_secret


def encode(message: StreamMessage) -> bytes:
    """Encode a message of the stream."""
    outer = m.StreamMessage()
    match message:
        case Open(peer_id, secret, datacenter, partition):
            remote = m.Remote(partition=partition, datacenter=datacenter)
            outer.open.CopyFrom(m.Open(peer_id=peer_id, secret=secret, remote=remote))
        case Request(type_url, nonce, peer_id, error):
            status = None if error is None else m.Error(code=error[0], message=error[1])
            outer.request.CopyFrom(m.Request(peer_id=peer_id, nonce=nonce, type_url=type_url, error=status))
        case Response(type_url, resource_id, content, nonce, operation):
            outer.response.CopyFrom(m.Response(nonce=nonce, type_url=type_url, resource_id=resource_id, operation=operation))
            if content is not None:
                outer.response.resource.type_url = type_url
                outer.response.resource.value = content
        case Terminated():
            outer.terminated.SetInParent()
        case Heartbeat():
            outer.heartbeat.SetInParent()
    return outer.SerializeToString()


def decode(data: bytes) -> StreamMessage | None:
    """Decode a message of the stream. Return None for a kind that this release does not know."""
    outer = protobuf.decode(m.StreamMessage, data, max_bytes=MAX_MESSAGE_BYTES)
    match [payload for _, payload in outer.ListFields()]:
        case []:
            return None
        case [m.Open() as opening]:
            return Open(opening.peer_id, opening.secret, opening.remote.datacenter, opening.remote.partition)
        case [m.Request() as request]:
            error = (request.error.code, request.error.message[:_MAX_TEXT_LENGTH]) if request.HasField("error") else None
            return Request(request.type_url, request.nonce, request.peer_id, error)
        case [m.Response(type_url=type_url, resource=resource) as response]:
            content = resource.value if response.HasField("resource") and resource.type_url == type_url else None
            resource_id = response.resource_id[:_MAX_TEXT_LENGTH]
            return Response(type_url[:_MAX_TEXT_LENGTH], resource_id, content, response.nonce, response.operation)
        case [_]:
            return Terminated() if outer.HasField("terminated") else Heartbeat()
    raise InvalidMessage("it has several payloads, expected one")


def encode_list(items: Sequence[str | bytes]) -> bytes:
    """Encode the content of the list of services, of the server addresses, or of a service from its encoded instances."""
    return m.ItemList(items=[item.encode() if isinstance(item, str) else item for item in items]).SerializeToString()


def split_list(content: bytes) -> Iterator[bytes]:
    """Yield the items that `encode_list` has encoded. The caller limits their number, and may pause between them."""
    other_fields = 0
    for number, wire_type, start, end in protobuf.split_fields(content):
        if number == m.ItemList.ITEMS_FIELD_NUMBER and wire_type == protobuf.DELIMITED:
            yield content[start:end]
        elif (other_fields := other_fields + 1) > _MAX_UNKNOWN_FIELDS:
            raise InvalidMessage("it has too many fields")


def decode_text(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise InvalidMessage("an item of a list is not UTF-8") from None


def decode_list(content: bytes) -> list[str]:
    """Decode a short list of texts, such as the server addresses."""
    return [decode_text(item) for item in protobuf.decode(m.ItemList, content, max_fields=_MAX_LIST_ITEMS).items]


def encode_trust_bundle(trust_domain: str, root_pems: Iterable[str]) -> bytes:
    return m.TrustBundle(trust_domain=trust_domain, root_pems=root_pems).SerializeToString()


def decode_trust_bundle(content: bytes) -> tuple[str, list[str], str]:
    """Return the trust domain, the roots in PEM format, and the exported partition."""
    bundle = protobuf.decode(m.TrustBundle, content, max_fields=_MAX_LIST_ITEMS)
    return bundle.trust_domain, list(bundle.root_pems), bundle.exported_partition


def decode_instance(data: bytes) -> records.CheckServiceNode:
    instance = protobuf.decode(m.Instance, data, max_fields=_MAX_INSTANCE_FIELDS)
    if len(instance.service.tags) + len(instance.checks) > _MAX_LIST_ITEMS:
        raise InvalidMessage(f"it has too many tags and checks, expected at most {_MAX_LIST_ITEMS}")
    checks = [_convert_check(check) for check in instance.checks]
    return records.CheckServiceNode(_convert_node(instance.node), _convert_service(instance.service), checks)


def _convert_map(entries: Iterable[m.StringEntry]) -> dict[str, str] | None:
    return {entry.key: entry.value for entry in entries} or None


def _convert_locality(locality: m.Locality) -> records.Locality | None:
    return records.Locality(locality.region, locality.zone) if locality.ByteSize() else None


def _convert_node(node: m.Node) -> records.Node:
    return records.Node(
        id=node.id,
        node=node.node,
        address=node.address,
        datacenter=node.datacenter,
        tagged_addresses=_convert_map(node.tagged_addresses),
        meta=_convert_map(node.meta),
        locality=_convert_locality(node.locality),
    )


def _convert_service(service: m.Service) -> records.NodeService:
    addresses = {entry.key: records.ServiceAddress(entry.value.address, entry.value.port) for entry in service.tagged_addresses}
    connect = records.NO_CONNECT
    if (meta := service.connect.peer_meta).ByteSize():
        connect = records.Connect(peer_meta=records.PeerMeta(list(meta.sni), list(meta.spiffe_id), meta.protocol))
    return records.NodeService(
        kind=service.kind,
        id=service.id,
        service=service.service,
        tags=list(service.tags),
        address=service.address,
        tagged_addresses=addresses or None,
        meta=_convert_map(service.meta),
        port=service.port,
        weights=records.Weights(service.weights.passing, service.weights.warning) if service.weights.ByteSize() else None,
        enable_tag_override=service.enable_tag_override,
        proxy=records.Proxy(
            destination_service_name=service.proxy.destination_service_name,
            destination_service_id=service.proxy.destination_service_id,
        ),
        connect=connect,
        socket_path=service.socket_path,
        locality=_convert_locality(service.locality),
        ports=[records.ServicePort(each.name, each.port, each.default) for each in service.ports] or None,
        ai=records.AiRole(service.ai.role) if service.ai.role else None,
    )


def _convert_check(check: m.Check) -> records.HealthCheck:
    return records.HealthCheck(
        node=check.node,
        check_id=check.check_id[:_MAX_TEXT_LENGTH],
        name=check.name,
        status=check.status,
        notes=check.notes,
        service_id=check.service_id,
        service_name=check.service_name,
    )
