"""LZW compression of gossip messages.

- Decompressing compressed data returns the data.
- Invalid data, and data that exceeds the limit when it is decompressed, raises `CorruptLzw`.
"""

from typing import Final

from discovery.gossip.lzw import CorruptLzw, compress, decompress
from tests.robustness.fuzz.target import Target

_LIMIT: Final = 5000


def _check(data: bytes) -> None:
    assert decompress(compress(data), len(data)) == data
    try:
        decompressed = decompress(data, _LIMIT)
    except CorruptLzw:
        return
    assert len(decompressed) <= _LIMIT
    assert decompress(compress(decompressed), len(decompressed)) == decompressed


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
