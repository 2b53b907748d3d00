"""Snapshots that Consul wrote, and changed copies of them. Their tokens and keys were created for these files only."""

import io
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgpack

from discovery.features.migration.snapshot.records import RecordType, split_records
from discovery.wire import archive
from tests.framework.samples.archives import pack as pack_archive

PLAIN = Path(__file__).parent / "recorded" / "consul-1.8.7.snap"
PROTECTED = PLAIN.with_name("consul-1.8.7-acl-connect.snap")
MESH = PLAIN.with_name("consul-1.16.4-mesh.snap")


def pack(value: Any) -> bytes:
    return bytes(msgpack.packb(value, use_bin_type=False))


def encode_record(number: int, value: Any) -> bytes:
    return bytes((number,)) + pack(value)


def read_records() -> list[bytes]:
    return list(split_records(archive.read_state(io.BytesIO(PROTECTED.read_bytes()))))


def build_archive(records: Iterable[bytes]) -> io.BytesIO:
    meta = archive.verify(io.BytesIO(PROTECTED.read_bytes()))
    return io.BytesIO(pack_archive(meta, pack({"LastIndex": 1}) + b"".join(records)))


PEERING = encode_record(RecordType.PEERING, b"\n$415ca51d-bcdf-054a-c265-64be4c976dde\x12\x04east0\x01X\x0c`\x10")
"""Record from a snapshot of Consul 1.16.4."""


def encode_entry(kind: str, **entry: Any) -> bytes:
    return encode_record(RecordType.CONFIG_ENTRY, pack(kind) + pack({"Entry": {"CreateIndex": 1, "ModifyIndex": 1, **entry}}))
