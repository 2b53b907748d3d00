"""Estimates of the memory of tables and buffers, from a sample of their rows."""

from collections.abc import Collection, Mapping
from itertools import islice
from typing import Any, Final

import msgspec

from discovery.validation.sizes import measure_bytes

from .large_dict import LargeDict

ROW_OVERHEAD_BYTES: Final = 300
"""Typical memory of a row besides its content, with its key and its index entries."""
_SAMPLE_SIZE: Final = 32
_encode_json: Final = msgspec.json.Encoder(enc_hook=repr).encode


def estimate_texts(value: object) -> int:
    """Return roughly the highest memory that the texts in a value can use, in bytes.

    One emoji makes Python use four bytes for each character of a text, and a fifth for its UTF-8 copy.
    """
    try:
        encoded = _encode_json(value)
    except TypeError, ValueError:
        encoded = repr(value).encode()
    return len(encoded) if encoded.isascii() else 5 * len(encoded)


def estimate_items(items: Collection[object]) -> int:
    """Return the approximate encoded size of all items in bytes. The sample is spread evenly over their order."""
    sample = list(islice(items, 0, None, 1 + len(items) // _SAMPLE_SIZE))
    return sum(map(measure_bytes, sample)) * len(items) // len(sample) if sample else 0


def estimate_rows(rows: Mapping[Any, Any], *, by_keys: bool = False) -> int:
    """Return the approximate memory of a table's rows in bytes. Set `by_keys` if the content is in the keys."""
    # The hash distributes the rows, so one part represents all.
    part = max(rows.parts, key=len) if isinstance(rows, LargeDict) else rows
    return len(rows) * (ROW_OVERHEAD_BYTES + estimate_items(part if by_keys else part.values()) // max(1, len(part)))
