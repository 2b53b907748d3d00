"""gRPC services of the servers, which `consul-dataplane` and the components of `consul-k8s` call instead of a client agent."""

from typing import Final

from discovery.model.feature import Feature

FEATURE: Final = Feature(
    package=__name__,
    is_enabled=lambda options: options.server and (options.ports.grpc > 0 or options.ports.grpc_tls > 0),
    requires=("login", "mesh"),
)
