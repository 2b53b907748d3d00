"""Lookup records that agents report to the servers. The input is also compressed first, to get past zlib's checksum.

- The decoder raises only `DECODE_ERRORS`.
- An admitted record has no time beyond the clock tolerance, can be merged with a stored one, and can be stored and read again.
"""

import zlib
from typing import Final

from discovery.features.callers import record as r
from tests.robustness.fuzz.target import Target

_NOW: Final = 1_800_000_000
_ENTRY: Final = r.Entry("web", "dns", "v1", "", "dc2", "", "192.0.2.1", "", 3, _NOW - 60, _NOW, True, True)
_STORED: Final = r.Record("n1", _NOW, (_ENTRY,), (r.Period(_NOW - 600, _NOW, False),))


def _check(data: bytes) -> None:
    for encoded in (data, zlib.compress(data)):
        try:
            record = r.decode(encoded)
        except r.DECODE_ERRORS:
            continue
        admitted = r.admit(record, _NOW)
        assert all(entry.count >= 0 and entry.last <= _NOW + r.CLOCK_TOLERANCE_SECONDS for entry in admitted.entries)
        merged = r.limit(r.merge(_STORED, admitted), _NOW)
        assert r.decode(r.encode(merged)) == merged


TARGET = Target(
    _check,
    {"compressed": r.encode(_STORED), "plain": zlib.decompress(r.encode(_STORED))},
    (b"\xcf" + b"\xff" * 8, b"\xd3\x80" + bytes(7)),
)
