"""Requests from `consul-dataplane`.

- The decoder raises only `InvalidMessage`.
- The scan lets no request with too many fields pass.
- A decoded request has the same strings as with the parser of the tests.
"""

from discovery.features.dataplane import messages as m
from discovery.wire.protobuf import InvalidMessage, decode
from tests.framework.operations.protobuf_fields import Message, encode_map, encode_message
from tests.robustness.fuzz.target import Target

_REQUESTS: list[type[m.Message]] = [
    m.LoginRequest,
    m.LogoutRequest,
    m.FeaturesRequest,
    m.BootstrapRequest,
    m.WatchServersRequest,
    m.DnsRequest,
]
_MAX_FIELDS = 12
"""Lower than the server's limit, so that short inputs are scanned and can exceed it."""


def _check(data: bytes) -> None:
    for kind in _REQUESTS:
        try:
            request = decode(kind, data, max_fields=_MAX_FIELDS)
        except InvalidMessage:
            continue
        if isinstance(request, m.LoginRequest):
            assert sum(1 + len(entry.ListFields()) for entry in request.meta) <= _MAX_FIELDS
        # In a message that is too short to be scanned, the library skips groups.
        if len(data) > _MAX_FIELDS:
            expected = Message(data, _MAX_FIELDS)
            for field in kind.DESCRIPTOR.fields:
                assert field.type != field.TYPE_STRING or getattr(request, field.name) == expected.get_text(field.number)


TARGET = Target(
    _check,
    {
        "login": encode_message({1: "pods", 2: "bearer", 3: encode_map({"pod": "a"}), 4: "default", 6: "dc1"}),
        "bootstrap": encode_message({2: "n1", 3: "web-sidecar-proxy"}),
        "servers": encode_message({1: True}),
        "DNS": encode_message({1: bytes(12), 2: 2}),
    },
    (b"\xff" * 9 + b"\x01", b"\xed\xa0\x80"),
)
