"""Type bytes: the first byte of a connection to the server port selects its protocol."""

from typing import Final

RPC: Final = 0x00
"""RPC, one call at a time."""

CONSUL_RAFT: Final = 0x01
"""Raft between Consul's servers. Not supported: they cannot form a cluster with ours."""

TLS: Final = 0x03
"""TLS handshake. The first byte inside TLS is another type byte."""

RPC_MULTIPLEXED: Final = 0x04
"""RPC on the streams of a yamux session."""

SNAPSHOT: Final = 0x05
"""Transfer of a snapshot archive, to save or restore the state."""

TLS_INSECURE: Final = 0x07
"""TLS for client agents that do not have a certificate yet. Inside is RPC, without another type byte."""

GRPC: Final = 0x08
"""gRPC, with which Consul's client agents watch the health of services, and make a few other calls."""

RAFT: Final = 0xD1
"""Raft between our servers."""

CHILD_PROCESS: Final = 0xD2
"""Connection that the server passes to one of its child processes. The next byte is the number of the process.

The child process confirms by sending the byte `CHILD_PROCESS` back. The client then sends another type byte, as on a new
connection to the server port.
"""

UNSUPPORTED: Final = {
    CONSUL_RAFT: "Raft of a Consul server",
    0x02: "RPC with the old multiplexing",
    0x06: "gossip over RPC",
    TLS_INSECURE: "TLS without certificate",
    0x09: "Raft forwarding",
    0x16: "TLS without type byte",
}
"""Names of the types that the server port rejects, for the log."""
