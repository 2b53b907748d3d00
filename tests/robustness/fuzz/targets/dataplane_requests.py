"""Requests from `consul-dataplane`.

- The decoder raises only `InvalidMessage`.
"""

from contextlib import suppress

from discovery.features.dataplane.calls import MAX_FIELDS
from discovery.wire.protobuf import InvalidMessage
from tests.framework.operations.protobuf_fields import Message, encode_map, encode_message
from tests.robustness.fuzz.target import Target


def _check(data: bytes) -> None:
    for number in range(1, 7):
        with suppress(InvalidMessage):
            request = Message(data, MAX_FIELDS)
            request.get_text(number)
            for entry in request.get_repeated(number):
                Message(entry, MAX_FIELDS).get_text(1)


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
