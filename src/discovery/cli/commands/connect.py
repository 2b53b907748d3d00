"""`connect`: proxies and the certificate authority of the service mesh."""

from typing import Final

from discovery.cli.action import Group, LazyCommand

CONNECT: Final = Group(
    "connect",
    "Runs proxies of the service mesh and manages its certificate authority",
    {
        "ca": LazyCommand("connect_ca:CA", "Manages the certificate authority of the service mesh"),
    },
    examples=("connect ca get-config",),
)
