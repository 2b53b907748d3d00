"""Settings of the etcd API of one server. Durations are in seconds, and sizes in bytes."""

import logging
from typing import Final

import msgspec

from discovery.base.limits import ClientQuota
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.grpc.options import GrpcOptions
from discovery.wire.http2.receiver import MAX_STREAMS

_log = RateLimitedLog(logging.getLogger(__name__))

_MESSAGE_MARGIN_BYTES: Final = 512 * 1024
"""Amount by which a message may exceed `max_request_bytes` and still get the error of the service, as in etcd."""


class EtcdOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Values of the `etcd` block of the configuration, and what follows from other keys."""

    name: str = "default"
    """Name of this member, which is the name of the node."""
    advertise_client_urls: tuple[str, ...] = ()
    advertise_peer_urls: tuple[str, ...] = ()
    has_peer_tls: bool = False
    """Whether connections to other servers use TLS."""
    has_acls: bool = False
    max_learners: int = 1
    strict_reconfig_check: bool = True
    quota_backend_bytes: int = 2 * 1024**3
    """0: no quota."""
    max_request_bytes: int = 1536 * 1024
    max_txn_ops: int = 128
    grpc_keepalive_min_time: float = 5.0
    """Shortest allowed time between the pings of a client. 0: no limit."""
    grpc_keepalive_interval: float = 7200.0
    """Idle time after which the server sends a ping. 0: never."""
    grpc_keepalive_timeout: float = 20.0
    watch_progress_notify_interval: float = 600.0
    measures_calls: bool = False
    """Whether the metrics include the duration of calls."""
    election_timeout: float = 1.0
    auth_token_ttl: float = 300.0
    bcrypt_cost: int = 10
    client_cert_auth: bool = False
    """Whether the common name of a client certificate is the name of a user."""
    has_gateway: bool = True
    max_connections: int = 512
    max_connections_per_client: int = 0
    """0: half of `max_connections`."""
    requires_identity: bool
    """Whether callers need a client certificate, a Unix socket or etcd's authentication, because ACLs deny by default."""
    allowed_origins: tuple[str, ...] = ()
    """Origins of the web pages that may use the JSON gateway."""
    dns_domain: str = "consul"
    alt_domain: str = ""

    def create_quota(self) -> ClientQuota:
        return ClientQuota(self.max_connections, self.max_connections_per_client)

    def for_grpc(self) -> GrpcOptions:
        """Return the settings of the gRPC server."""
        return GrpcOptions(
            name="etcd",
            log=_log,
            quota_setting="etcd.max_conns_per_client",
            stop_text="etcdserver: server stopped",
            token_headers=(b"token", b"authorization"),
            reads_common_name=self.client_cert_auth,
            max_calls=MAX_STREAMS,
            max_message_bytes=self.max_request_bytes + _MESSAGE_MARGIN_BYTES,
            max_unread_bytes=256 * 2**20,
            max_unsent_bytes=256 * 2**20,
            idle_timeout=0,
            keepalive_min_time=self.grpc_keepalive_min_time,
            keepalive_interval=self.grpc_keepalive_interval,
            keepalive_timeout=self.grpc_keepalive_timeout,
        )
