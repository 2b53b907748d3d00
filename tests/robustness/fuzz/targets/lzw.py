"""LZW compression of gossip messages.

- Decompressing compressed data returns the data.
- Invalid data, and data that exceeds the limit when it is decompressed, raises `MalformedMessage`.
"""

from typing import Final

from discovery.gossip.codec import MalformedMessage, decompress_message
from discovery.gossip.lzw import compress
from discovery.gossip.messages import Compressed
from tests.robustness.fuzz.target import Target

_LIMIT: Final = 5000


def _check(data: bytes) -> None:
    assert decompress_message(Compressed(0, compress(data)), len(data)) == data
    try:
        decompressed = decompress_message(Compressed(0, data), _LIMIT)
    except MalformedMessage:
        return
    assert len(decompressed) <= _LIMIT
    assert decompress_message(Compressed(0, compress(decompressed)), len(decompressed)) == decompressed


_TEXT: Final = b"".join(b"%d green bottles, " % number for number in range(40))

TARGET = Target(
    _check,
    {
        "text": _TEXT,
        "compressed text": compress(_TEXT),
        "compressed zeros": compress(bytes(4000)),
        "more codes than the table has": compress(b"".join(number.to_bytes(2) for number in range(4200))),
    },
    max_bytes=1024,
)
