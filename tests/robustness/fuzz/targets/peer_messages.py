"""Messages from a cluster peer. Each decoder gets the input, and the resource in it if it is a response.

- The decoders raise only `InvalidMessage` and `InvalidRequest`.
- A decoded stream message is unchanged after it is encoded and decoded again.
- Accepted instances have valid ports, and can be written to the Raft log.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import msgspec

from discovery.base.errors import InvalidRequest
from discovery.features.peering import importer, wire
from discovery.model import records
from discovery.wire.health_events import encode_instance
from discovery.wire.protobuf import InvalidMessage
from tests.robustness.fuzz.target import Target

_NAME: Final = "api-sidecar-proxy"
_INSTANCE: Final = records.CheckServiceNode(
    records.Node(node="n1", address="192.0.2.1", meta={"rack": "a"}, locality=records.Locality("west", "a")),
    records.NodeService(
        kind="connect-proxy",
        id="api1",
        service=_NAME,
        tags=["v1"],
        port=80,
        weights=records.Weights(2, 1),
        tagged_addresses={"wan": records.ServiceAddress("192.0.2.2", 81)},
        proxy=records.Proxy(destination_service_name="api"),
        connect=records.Connect(peer_meta=records.PeerMeta(["api.external"], ["spiffe://a.consul/svc/api"], "tcp")),
    ),
    [records.HealthCheck(status="passing")],
)


def _check_instances(content: bytes) -> Iterator[None]:
    offers, _ = yield from importer.select_valid(_NAME, content, {})
    instances = [instance for instance, _ in offers.values()]
    assert all(0 <= each.service.port <= 65535 for each in instances)
    msgspec.msgpack.encode(instances)


def _check(data: bytes) -> None:
    message = None
    with suppress(InvalidMessage):
        message = wire.decode(data)
    if message is not None:
        assert wire.decode(wire.encode(message)) == message
    if isinstance(message, wire.Response):
        data = message.content or b""
    for decode in (wire.decode_exchange_request, wire.decode_exchange_reply, wire.decode_list, wire.decode_trust_bundle):
        with suppress(InvalidMessage):
            decode(data)
    for steps in (importer.read_names(data), _check_instances(data), _check_instances(wire.encode_list([data]))):
        with suppress(InvalidMessage, InvalidRequest):
            list(steps)


TARGET = Target(
    _check,
    {
        "exchange": wire.encode_exchange_request("id", "secret"),
        "open": wire.encode(wire.Open("id", "secret", "dc2")),
        "rejection": wire.encode(wire.Request(wire.SERVICE, "1", error=(3, "invalid"))),
        "heartbeat": wire.encode(wire.Heartbeat()),
        "instance": encode_instance(_INSTANCE),
        "service": wire.encode(wire.Response(wire.SERVICE, _NAME, wire.encode_list([encode_instance(_INSTANCE)]), "1")),
        "names": wire.encode_list(["api", "db"]),
        "trust bundle": wire.encode_trust_bundle("a.consul", ["root"]),
    },
    (b"\xff" * 9 + b"\x01", b"\xed\xa0\x80"),
)
