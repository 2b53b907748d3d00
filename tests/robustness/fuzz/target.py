"""Definition of a fuzzing target, and the list of all targets.

This module imports nothing of `discovery`: the fuzzer must instrument the modules when a target imports them.
"""

import importlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

TARGETS: Final = (
    "http_requests",
    "raft_frames",
    "rpc_messages",
    "gossip_packets",
    "gossip_streams",
    "lzw",
    "yamux",
    "dns_messages",
    "archives",
    "snapshots",
    "hcl_files",
    "json_files",
    "acl_policies",
    "filter_expressions",
    "consul_snapshots",
    "grpc_connections",
    "etcd_gateway",
    "key_requests",
    "write_batches",
    "etcd_databases",
    "sql_messages",
    "peer_messages",
    "dataplane_requests",
    "caller_records",
)
"""Names of the modules in `targets/`."""
SEPARATOR: Final = b"\xfe\xfd"
"""Boundary between the parts of an input. Unlike a length, it stays valid when the fuzzer inserts or removes bytes."""


@dataclass(frozen=True)
class Target:
    """Parser with the properties that it must have.

    `check` raises an exception if a property does not hold for the given data. `examples` are valid inputs, from which the fuzzer
    starts. `words` are byte strings that it inserts.
    """

    check: Callable[[bytes], None]
    examples: Mapping[str, bytes]
    words: tuple[bytes, ...] = ()
    max_bytes: int = 4096


def load(name: str) -> Target:
    target: Target = importlib.import_module(f"tests.robustness.fuzz.targets.{name}").TARGET
    return target


def divide(data: bytes) -> tuple[bytes, list[bytes]]:
    """Return the data after the first byte, whole and in pieces. The first byte is the size of the pieces, 0 for one piece."""
    stream = data[1:]
    size = data[0] if data and data[0] else max(len(stream), 1)
    return stream, [stream[start : start + size] for start in range(0, len(stream), size)]
