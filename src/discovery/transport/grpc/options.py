"""Settings of a gRPC port. Durations are in seconds, and sizes in bytes."""

import logging

import msgspec

from discovery.telemetry.rate_limited_log import RateLimitedLog


class GrpcOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The defaults are those of the agent's own gRPC ports."""

    name: str = "gRPC"
    """Name of the port in log lines."""
    log: RateLimitedLog = RateLimitedLog(logging.getLogger(__name__))
    quota_setting: str = "limits.grpc_max_conns_per_client"
    """Configuration key that the log names when a client has too many connections."""
    stop_text: str = "the agent stops"
    """Error of the streams that a shutdown ends."""
    token_headers: tuple[bytes, ...] = (b"x-consul-token",)
    """Headers with the caller's token. The first one with a value counts."""
    reads_common_name: bool = False
    """Whether the certificate of a client identifies it."""
    max_calls: int = 100
    """Open calls of one connection."""
    max_message_bytes: int = 2 * 2**20
    max_unread_bytes: int = 2 * 2**20
    """Requests of one connection that no handler has taken. Beyond it, the calls that add to them fail."""
    max_unsent_bytes: int = 32 * 2**20
    """The same for responses that the client has not read."""
    budget_bytes: int = 64 * 2**20
    """Calls, requests, socket buffers and what handlers hold. Beyond it, the connection with the largest share is closed."""
    response_weight: float = 0.25
    """Part of the queued responses that counts in `budget_bytes`. After a change, many clients get one at the same moment."""
    idle_timeout: float = 60.0
    """Time after which a connection without a new call or an open stream is closed. 0: never."""
    keepalive_min_time: float = 0.0
    """Shortest allowed time between the pings of a client. 0: no limit."""
    keepalive_interval: float = 0.0
    """Idle time after which the server sends a ping, on a port without `idle_timeout`. 0: never."""
    keepalive_timeout: float = 0.0
