"""Settings of a gRPC port. Durations are in seconds, and sizes in bytes."""

import logging

import msgspec

from discovery.telemetry.rate_limited_log import RateLimitedLog


class GrpcOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of one gRPC port. The defaults are those of the agent's own gRPC ports."""

    name: str = "gRPC"
    """Name of the port in log lines."""
    log: RateLimitedLog = RateLimitedLog(logging.getLogger(__name__))
    quota_setting: str = "limits.grpc_max_conns_per_client"
    """Configuration key that the log names when a client has too many connections."""
    stop_text: str = "the agent stops"
    """Error text with which streaming calls end when the port shuts down."""
    token_headers: tuple[bytes, ...] = (b"x-consul-token",)
    """Names of the headers that may contain the caller's token. The first header that is not empty is used."""
    reads_common_name: bool = False
    """Whether the common name in a client's TLS certificate is passed to the handlers, to identify the user."""
    refusal_text: str = ""
    """Text with which calls of unknown methods get `PERMISSION_DENIED`. Without it, they get `UNIMPLEMENTED`."""
    max_calls: int = 100
    """Maximum number of open calls on one connection."""
    max_message_bytes: int = 2 * 2**20
    max_unread_bytes: int = 2 * 2**20
    """Maximum size of one connection's requests that no handler has taken yet. A call that exceeds it fails."""
    max_unsent_bytes: int = 32 * 2**20
    """Maximum size of one connection's responses that the client has not read yet.

    Above it, calls that would add more data fail.
    """
    idle_timeout: float = 60.0
    """Time after which a connection without a new call or an open stream is closed. 0: never."""
    keepalive_min_time: float = 0.0
    """Shortest allowed time between the pings of a client. 0: no limit."""
    keepalive_interval: float = 0.0
    """Idle time after which the server sends a ping, on a port without `idle_timeout`. 0: never."""
    keepalive_timeout: float = 0.0
