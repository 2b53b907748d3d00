"""Early allocation of the UTF-8 copies of stored strings.

When a string with other than ASCII characters is first encoded, Python attaches a UTF-8 copy to it, and keeps that as long as the
string. The copy has up to twice the size of the string. So a snapshot or a large read could triple the memory of the state, after
the leader has admitted the data (`replication/memory.py`). The store therefore encodes its data once, on arrival.
"""

from typing import Final

import msgspec

_encode: Final = msgspec.msgpack.Encoder(enc_hook=lambda _unknown: None).encode_into


def allocate_utf8_copies(value: object) -> None:
    """Allocate the UTF-8 copy of each string in `value`. This never fails, because it does not affect the state."""
    try:
        _encode(value, bytearray())
    except msgspec.MsgspecError, OverflowError, RecursionError, TypeError, ValueError:
        return
