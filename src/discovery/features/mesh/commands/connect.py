"""`connect`: proxies and the CA of the service mesh."""

from typing import Final

from discovery.cli.action import Group, LazyCommand

_PACKAGE: Final = __name__.rpartition(".")[0]

CONNECT: Final = Group(
    "connect",
    "Runs service mesh proxies and manages the mesh CA",
    {
        "ca": LazyCommand("connect_ca:CA", "Manages the mesh CA", _PACKAGE),
        "proxy": LazyCommand("connect_proxy:PROXY", "Runs the built-in proxy, which connects services with mTLS", _PACKAGE),
        "redirect-traffic": LazyCommand(
            "connect_redirect:REDIRECT_TRAFFIC", "Redirects a network namespace's TCP traffic to its sidecar", _PACKAGE
        ),
        "grpc-bootstrap": LazyCommand(
            "connect_grpc:GRPC_BOOTSTRAP", "Prints the bootstrap file that lets gRPC clients resolve xds:///SERVICE", _PACKAGE
        ),
        "envoy": LazyCommand("connect_envoy:ENVOY", "Runs Envoy as a sidecar or a gateway", _PACKAGE),
    },
    examples=(
        "connect proxy -sidecar-for web",
        "connect envoy -sidecar-for web",
        "connect ca get-config",
    ),
)
