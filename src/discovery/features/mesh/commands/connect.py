"""`connect`: proxies and the certificate authority of the service mesh."""

from typing import Final

from discovery.cli.action import Group, LazyCommand

CONNECT: Final = Group(
    "connect",
    "Runs proxies of the service mesh and manages its certificate authority",
    {
        "ca": LazyCommand(
            "discovery.features.mesh.commands.connect_ca:CA", "Manages the certificate authority of the service mesh"
        ),
        "proxy": LazyCommand(
            "discovery.features.mesh.commands.connect_proxy:PROXY",
            "Runs the built-in proxy, which connects services with mutual TLS",
        ),
        "envoy": LazyCommand(
            "discovery.features.mesh.commands.connect_envoy:ENVOY", "Runs Envoy as a sidecar or an ingress gateway"
        ),
    },
    examples=(
        "connect proxy -sidecar-for web",
        "connect envoy -sidecar-for web",
        "connect ca get-config",
    ),
)
