"""All settings of etcd 3.5 and 3.6, by the name of their flag without `experimental-`."""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Final, NamedTuple

EXPERIMENTAL_PREFIX: Final = "experimental-"
_NO_V2: Final = "there is no v2 API, and its keys are not migrated. Move its clients to v3, and remove it"


class Kind(Enum):
    BOOL = auto()
    TEXT = auto()
    LIST = auto()
    """Texts, separated by commas."""
    NUMBER = auto()
    DURATION = auto()
    """Text such as `5s`. In the file also a number of nanoseconds."""
    MILLISECONDS = auto()
    SECONDS = auto()


class EtcdSetting(NamedTuple):
    kind: Kind
    key: str = ""
    """Our key that gets the value unchanged."""
    effect: str = ""
    """What the translation does with a setting that needs more than `key`. A setting with neither has no effect."""
    refusal: str = ""
    """Why the agent does not start if the setting is on, and what to do."""


def _block(kind: Kind, *names: str) -> dict[str, EtcdSetting]:
    return {name: EtcdSetting(kind, f"etcd.{name.replace('-', '_')}") for name in names}


def _translated(kind: Kind, effect: str, *names: str) -> dict[str, EtcdSetting]:
    return dict.fromkeys(names, EtcdSetting(kind, effect=effect))


def _refused(kind: Kind, refusal: str, *names: str) -> dict[str, EtcdSetting]:
    return dict.fromkeys(names, EtcdSetting(kind, refusal=refusal))


def _ignored(kind: Kind, names: str) -> dict[str, EtcdSetting]:
    """Return settings that cause a warning. Members must find each other and serve the same clients without them."""
    return dict.fromkeys(names.split(), EtcdSetting(kind))


SETTINGS: Final[Mapping[str, EtcdSetting]] = {
    "name": EtcdSetting(Kind.TEXT, "node_name"),
    "data-dir": EtcdSetting(Kind.TEXT, "data_dir"),
    "snapshot-count": EtcdSetting(Kind.NUMBER, "raft_snapshot_threshold"),
    **_block(Kind.LIST, "advertise-client-urls", "listen-metrics-urls"),
    **_block(Kind.TEXT, "wal-dir", "metrics", "auto-compaction-mode", "auto-compaction-retention"),
    **_block(Kind.MILLISECONDS, "heartbeat-interval", "election-timeout"),
    **_block(Kind.NUMBER, "quota-backend-bytes", "max-request-bytes", "max-txn-ops", "bcrypt-cost", "max-learners"),
    **_block(Kind.DURATION, "grpc-keepalive-min-time", "grpc-keepalive-interval", "grpc-keepalive-timeout"),
    **_block(Kind.DURATION, "watch-progress-notify-interval"),
    **_block(Kind.SECONDS, "auth-token-ttl"),
    **_block(Kind.BOOL, "enable-grpc-gateway", "strict-reconfig-check", "force-new-cluster"),
    **_translated(Kind.LIST, "URLs to listen on for client traffic", "listen-client-urls", "listen-client-http-urls"),
    **_translated(Kind.TEXT, "PEM file for TLS connections from clients", "cert-file", "key-file", "trusted-ca-file"),
    **_translated(Kind.BOOL, "Use the client certificate's common name as the username", "client-cert-auth"),
    **_translated(Kind.LIST, "TLS 1.2 cipher suites", "cipher-suites"),
    **_translated(Kind.TEXT, "TLS1.2 or TLS1.3", "tls-min-version"),
    **_translated(Kind.LIST, "CORS origins that are allowed to call the gateway", "cors"),
    **_translated(Kind.TEXT, "simple or jwt. For jwt, only the ttl option is used", "auth-token"),
    **_translated(Kind.TEXT, "debug, info, warn, error, panic or fatal", "log-level"),
    **_translated(Kind.TEXT, "json or console", "log-format"),
    **_translated(Kind.LIST, "Log file, in addition to stdout", "log-outputs"),
    **_translated(Kind.LIST, "NAME=true or NAME=false. Only the gates for lease checkpoints apply", "feature-gates"),
    **_translated(Kind.BOOL, "Preserve the remaining TTL of leases", "enable-lease-checkpoint"),
    **_translated(Kind.BOOL, "Preserve the remaining TTL of leases", "enable-lease-checkpoint-persist"),
    **_translated(Kind.LIST, "URL to listen on for peer traffic", "listen-peer-urls"),
    **_translated(Kind.LIST, "Peer URL to advertise to the other members", "initial-advertise-peer-urls"),
    **_translated(Kind.LIST, "NAME=URL of each member", "initial-cluster"),
    **_translated(Kind.TEXT, "new or existing", "initial-cluster-state"),
    **_translated(
        Kind.TEXT,
        "Not supported on first start. Use initial-cluster instead",
        "discovery",
        "discovery-srv",
        "discovery-endpoints",
    ),
    **_translated(Kind.TEXT, "Name of a new cluster", "initial-cluster-token"),
    **_translated(Kind.TEXT, "PEM file for peer TLS", "peer-cert-file", "peer-key-file", "peer-trusted-ca-file"),
    **_translated(Kind.TEXT, "PEM file for outgoing peer TLS connections", "peer-client-cert-file", "peer-client-key-file"),
    **_translated(Kind.LIST, "Names allowed in peer certificates", "peer-cert-allowed-cn", "peer-cert-allowed-hostname"),
    **_translated(Kind.BOOL, "Require client certificates from peers", "peer-client-cert-auth"),
    **_refused(
        Kind.BOOL, "certificates are not generated. Remove it, and provide certificate and key files", "auto-tls", "peer-auto-tls"
    ),
    **_refused(Kind.TEXT, "revocation lists are not checked. Remove it, and replace the CA", "client-crl-file", "peer-crl-file"),
    **_refused(
        Kind.LIST,
        "all certificates from the CA are accepted. Remove it, and use a separate CA",
        *("client-cert-allowed-cn", "client-cert-allowed-hostname"),
    ),
    **_refused(Kind.LIST, "remove it, and require client certificates", "host-whitelist"),
    **_refused(Kind.TEXT, "TLS 1.3 cannot be disabled. Remove it", "tls-max-version"),
    **_refused(Kind.BOOL, _NO_V2, "enable-v2"),
    **_refused(Kind.TEXT, _NO_V2, "enable-v2v3"),
    **_refused(Kind.TEXT, "there is no proxy mode. Point clients directly at the servers", "proxy"),
    **_ignored(
        Kind.BOOL,
        """compact-hash-check-enabled discovery-insecure-skip-tls-verify discovery-insecure-transport enable-distributed-tracing
        enable-log-rotation enable-pprof initial-corrupt-check initial-election-tick-advance
        memory-mlock peer-skip-client-san-verification pre-vote socket-reuse-address socket-reuse-port stop-grpc-service-on-defrag
        txn-mode-write-with-shared-buffer unsafe-no-fsync""",
    ),
    **_ignored(
        Kind.TEXT,
        """backend-bbolt-freelist-type client-cert-file client-key-file discovery-cacert discovery-cert
        discovery-fallback discovery-key discovery-password discovery-proxy discovery-srv-name
        discovery-token discovery-user distributed-tracing-address distributed-tracing-instance-id
        distributed-tracing-service-name log-rotation-config-json logger v2-deprecation""",
    ),
    **_ignored(
        Kind.NUMBER,
        """backend-batch-limit bootstrap-defrag-threshold-megabytes compaction-batch-limit distributed-tracing-sampling-rate
        max-concurrent-streams max-snapshots max-wals proxy-dial-timeout proxy-failure-wait proxy-read-timeout
        proxy-refresh-interval proxy-write-timeout self-signed-cert-validity snapshot-catchup-entries""",
    ),
    **_ignored(
        Kind.DURATION,
        """backend-batch-interval compact-hash-check-time compaction-sleep-interval corrupt-check-time discovery-dial-timeout
        discovery-keepalive-time discovery-keepalive-timeout discovery-request-timeout downgrade-check-time raft-read-timeout
        raft-write-timeout warning-apply-duration warning-unary-request-duration""",
    ),
    # Flags of etcd 0.4, which later releases still accept.
    **_ignored(
        Kind.BOOL,
        """cluster-active-size cluster-remove-delay cluster-sync-interval config force max-result-buffer max-retry-attempts
        peer-election-timeout peer-heartbeat-interval retry-interval snapshot v vv""",
    ),
}

EXPERIMENTAL: Final = (
    "bootstrap-defrag-threshold-megabytes", "compact-hash-check-enabled", "compact-hash-check-time", "compaction-batch-limit",
    "compaction-sleep-interval", "corrupt-check-time", "distributed-tracing-address", "distributed-tracing-instance-id",
    "distributed-tracing-sampling-rate", "distributed-tracing-service-name", "downgrade-check-time", "enable-distributed-tracing",
    "enable-lease-checkpoint", "enable-lease-checkpoint-persist", "enable-v2v3", "initial-corrupt-check", "max-learners",
    "memory-mlock", "peer-skip-client-san-verification", "snapshot-catchup-entries", "stop-grpc-service-on-defrag",
    "txn-mode-write-with-shared-buffer", "warning-apply-duration", "warning-unary-request-duration",
    "watch-progress-notify-interval",
)  # fmt: skip
"""Settings whose flag also exists with `EXPERIMENTAL_PREFIX`."""
