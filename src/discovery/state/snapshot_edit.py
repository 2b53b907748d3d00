"""Replacement of one section in an encoded snapshot. All other frames remain unchanged, even if this release cannot read them."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec

from discovery.model.feature import Schema

from .snapshot import Footer, Snapshot, limit_frames, split_snapshots

_LENGTH_BYTES: Final = 4
"""Size of the length that begins a frame. The section number follows it."""


def replace_section(
    schema: Schema, chunks: Iterable[bytes], name: str, rows: Sequence[object], old_count: int
) -> Iterator[bytes]:
    """Yield a verified backup, with `rows` instead of the `old_count` rows in a section of its first snapshot.

    The section must not be empty. Raises `RequestFailed`.
    """
    number = next(number for number, (each, _) in schema.sections.items() if each == name)
    _, *new_frames, footer = Snapshot(schema, 0, {name: lambda: rows}).chunks()
    snapshots = split_snapshots(chunks)
    for frame in limit_frames(next(snapshots)):
        section = frame[_LENGTH_BYTES]
        if section == number:
            yield from new_frames
            new_frames = []
        elif section == footer[_LENGTH_BYTES]:
            total = msgspec.msgpack.decode(frame[_LENGTH_BYTES + 1 :], type=Footer).rows
            body = msgspec.msgpack.encode(Footer(total - old_count + len(rows)))
            yield len(body).to_bytes(_LENGTH_BYTES) + bytes([section]) + body
        else:
            yield frame
    for snapshot in snapshots:
        yield from snapshot
