"""`connect grpc-bootstrap`: the file with which gRPC clients find the agent. Source: gRFC A27, and A65 for TLS."""

import json
import os
import sys
from typing import Final

from discovery.base.identifiers import join_host_port
from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import AGENT_FLAGS, resolve_tls_files
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments
from discovery.features.mesh.envoy.bootstrap import split_address
from discovery.features.mesh.envoy.values import LOOPBACK, Json

from .connect_envoy import GRPC_FLAGS, find_grpc_address, find_grpc_ca_files, read_agent_options


def _run(args: Arguments) -> None:
    client = create_client(args)
    with error_context("Error querying the agent"):
        address = find_grpc_address(args, client, lambda: read_agent_options(client))
    try:
        uri = address if address.startswith("unix://") else join_host_port(*split_address(address, LOOPBACK))
    except ValueError as error:
        raise CommandError(f"Invalid gRPC address: {error}") from None
    ca_certificates = find_grpc_ca_files(args, client, address)
    credentials = (
        {"type": "insecure"} if ca_certificates is None else {"type": "tls", "config": _build_tls(args, *ca_certificates)}
    )
    node = {"id": "grpc-client", **({"metadata": {"token": client.endpoint.token}} if client.endpoint.token else {})}
    server = {"server_uri": uri, "channel_creds": [credentials], "server_features": ["xds_v3"]}
    print(json.dumps({"xds_servers": [server], "node": node}, indent=2))


def _build_tls(args: Arguments, ca_file: str, ca_path: str) -> Json:
    files = resolve_tls_files(args)
    if ca_path and not ca_file:
        raise CommandError("gRPC reads its CAs from one file, not from a directory. Pass -grpc-ca-file.")
    if files.server_name:
        print("Warning: -tls-server-name has no effect on gRPC, which expects the host of -grpc-addr", file=sys.stderr)
    paths = {"ca_certificate_file": ca_file, "certificate_file": files.cert, "private_key_file": files.key}
    return {field: os.path.abspath(path) for field, path in paths.items() if path}


GRPC_BOOTSTRAP: Final = Action(
    "connect grpc-bootstrap [options]",
    "Prints the bootstrap file that lets gRPC clients resolve xds:///SERVICE",
    _run,
    (*AGENT_FLAGS, *GRPC_FLAGS),
    "Save the output, and set GRPC_XDS_BOOTSTRAP to its path. It contains the token, which needs service:read on the called "
    "services and node:read on their nodes. These calls do not use mesh TLS, and intentions do not apply to them.",
    examples=("-token-file=shop.token -grpc-addr=127.0.0.1:8502",),
)
