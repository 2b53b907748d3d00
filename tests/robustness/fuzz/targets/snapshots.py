"""Snapshots of the state. The first byte is the number of a section whose rows follow, or 0 before a whole snapshot.

- The division of the data into chunks does not change the result.
- Invalid snapshots raise `InvalidSnapshot`.
- A snapshot of the restored state is the same as a snapshot of the state restored from that.
"""

import struct
from typing import Final

import msgpack
import msgspec

from discovery.model import records as m
from discovery.state.snapshot import InvalidSnapshot
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA
from tests.robustness.fuzz.target import Target, divide
from tests.unit.state.store_helpers import (
    StoreHarness,
    check,
    config_entry,
    coordinates,
    encode_snapshot,
    intention,
    query,
    service,
)

_FRAME: Final = struct.Struct(">IB")


def _restore(chunks: list[bytes]) -> StateStore | None:
    store = StateStore(SCHEMA)
    try:
        store.restore(chunks)
    except InvalidSnapshot:
        return None
    return store


def _check(data: bytes) -> None:
    if data[:1] and data[0] in SCHEMA.sections:
        stream = _make_snapshot(data[0], data[1:])
        pieces = [stream]
    else:
        stream, pieces = divide(data[1:])
    store, same = _restore(pieces), _restore([stream])
    assert (store is None) == (same is None)
    if store is None or same is None:
        return
    encoded = encode_snapshot(store)
    assert encoded == encode_snapshot(same)
    again = _restore([encoded])
    assert again is not None, "a snapshot of the restored state is invalid"
    assert encode_snapshot(again) == encoded


def _frame(section: int, body: bytes) -> bytes:
    return _FRAME.pack(len(body), section) + body


def _make_snapshot(section: int, body: bytes) -> bytes:
    """Return a snapshot with the rows of one section."""
    try:
        rows = msgpack.Unpacker(None, max_buffer_size=len(body) + 1)
        rows.feed(body)
        count = rows.read_array_header()
    except ValueError, msgpack.UnpackException:
        count = 0
    header, footer = msgspec.msgpack.encode({"format": 1, "index": 9}), msgspec.msgpack.encode({"rows": count})
    return _frame(0, header) + _frame(section, body) + _frame(255, footer)


def _create_store() -> StateStore:
    harness = StoreHarness()
    harness.register(
        "n1", node_meta={"zone": "a"}, service=service(tags=["v1"], meta={"k": "v"}), checks=[check(service_id="web")]
    )
    harness.register("n2", "10.0.0.2", service=service("db", proxy=m.Proxy(config={"a": [1, None]})))
    harness.apply(config_entry("proxy-defaults", "global", Config={"protocol": "http"}))
    harness.create_session(1, "n1", ttl="10s", node_checks=[])
    harness.set("a", b"1", flags=3)
    harness.set("b/c", b"2")
    harness.lock("locked", harness.session_ids()[0])
    harness.delete("a")
    harness.delete_tree("b/")
    harness.apply(query(51, "q"))
    harness.apply(intention(61, "a", "*"))
    harness.apply(coordinates(n1=1.5))
    return harness.store


def _examples() -> dict[str, bytes]:
    snapshot = encode_snapshot(_create_store())
    examples = {"whole snapshot": b"\0\xff" + snapshot}
    position = 0
    while position < len(snapshot):
        size, section = _FRAME.unpack_from(snapshot, position)
        start = position + _FRAME.size
        position = start + size
        if section in SCHEMA.sections:
            examples[f"section {SCHEMA.sections[section][0]}"] = bytes((section,)) + snapshot[start:position]
    return examples


TARGET = Target(_check, _examples(), max_bytes=8192)
