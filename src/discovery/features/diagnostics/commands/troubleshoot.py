"""`troubleshoot`: diagnosis of network problems."""

import os
import socket
from typing import Final
from urllib.parse import urlsplit

from discovery.base.limits import MAX_PORT
from discovery.cli.action import Action, Group
from discovery.cli.errors import CommandError, UsageError
from discovery.cli.flags import Arguments, Flag
from discovery.cli.output import FORMAT, print_result
from discovery.features.diagnostics.connections import try_connections

_DEFAULT_PORTS: Final = "8300,8301,8302,8500,8501,8502,8503,8600"


def _check_ports(args: Arguments) -> None:
    ports = [_parse_port(text.strip()) for text in (args.text("ports") or _DEFAULT_PORTS).split(",")]
    host = _read_host(args)
    results = list(zip(ports, try_connections((host, port) for port in ports), strict=True))
    lines = [
        f"TCP: Port {port} on {host} is {'closed, unreachable, or the connection timed out' if error else 'open'}."
        for port, error in results
    ]
    document = [{"Host": host, "Port": port, "Open": not error, "Error": error} for port, error in results]
    print_result(args, "\n".join(lines), document)


def _parse_port(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= MAX_PORT:
        raise CommandError(f'Invalid port "{text}", expected comma-separated numbers from 1 to {MAX_PORT}')
    return int(text)


def _read_host(args: Arguments) -> str:
    """Return the host to check. Reject an unknown name, for which all ports would seem closed."""
    host = args.text("host").strip("[]")
    address = os.environ.get("CONSUL_HTTP_ADDR", "")
    try:
        host = host or urlsplit(address if "://" in address else f"//{address}").hostname or ""
        if not host:
            raise UsageError("Missing host: set -host or CONSUL_HTTP_ADDR")
        socket.getaddrinfo(host, None)
    except (OSError, ValueError) as error:
        raise CommandError(f'Cannot resolve "{host}": {error}. Set -host to a name or an IP address without a port.') from None
    return host


TROUBLESHOOT: Final = Group(
    "troubleshoot",
    "Diagnoses network problems",
    {
        "ports": Action(
            "troubleshoot ports [options]",
            "Shows which TCP ports on a host accept connections",
            _check_ports,
            (
                Flag("host", help="Hostname or IP address to check. The default is the host in CONSUL_HTTP_ADDR."),
                Flag("ports", help=f"Comma-separated ports to check. The default is {_DEFAULT_PORTS}."),
                FORMAT,
            ),
            "The exit code is 0 even if ports are closed.",
            examples=("-host=10.0.0.1 -ports=8300,8301",),
        ),
    },
    examples=("troubleshoot ports -host=10.0.0.1 -ports=8300,8301",),
)
