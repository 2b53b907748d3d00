"""Cluster with ranges, TLS and ACLs, and the keys that tests store in it."""

import asyncio
import signal
import socket
import ssl
from pathlib import Path
from typing import Any

from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import Address, join_child_address
from discovery.features.ranges.process.group_client import GroupClient
from discovery.model.rpc.methods import Method
from discovery.transport.connection_types import CHILD_PROCESS, TLS
from discovery.transport.dialer import Dialer
from discovery.transport.tls import Tls, TlsOptions
from tests.framework.agents import SERVER_PORT, Agent
from tests.framework.certificates import Ca
from tests.framework.features.ranges import SETTLE_SECONDS, RangeCluster
from tests.framework.operations.tls import SERVER_NAME, files
from tests.framework.waiting import TIMEOUT_SECONDS, until

PREFIX = "vault/"
MANAGEMENT = "0c1f6a52-7c1d-4b39-a6e4-92d3c8b1f704"
VALUES = {f"{PREFIX}key{number}": f"<value {number}>".encode() * 5 for number in range(3)}
ELECTION_SECONDS = 8
"""Virtual time in which the replicas of two running servers would elect a leader."""


def list_process_addresses(cluster: RangeCluster) -> list[Address]:
    return [join_child_address(Address(f"{server.address}:{SERVER_PORT}"), 0) for server in cluster.servers]


class SecureCluster(RangeCluster):
    def __init__(self, directory: Path) -> None:
        self.ca = Ca(directory)
        self.server_pair, self.client_pair = self.ca.issue("server", SERVER_NAME), self.ca.issue("client")
        tokens = f'tokens {{ initial_management = "{MANAGEMENT}" default = "{MANAGEMENT}" }}'
        super().__init__(directory, clients=1, flags=[f'-hcl=acl {{ enabled = true default_policy = "deny" {tokens} }}'])
        checks = "verify_outgoing = true verify_server_hostname = true"
        for server in self.servers:
            rpc = f"{files(self.ca, self.server_pair)} {checks} verify_incoming = true"
            server.flags += ('-hcl=telemetry { prometheus_retention_time = "1h" }',)
            server.flags += (f"-hcl=tls {{ internal_rpc {{ {rpc} }} }} auto_encrypt {{ allow_tls = true }}",)
        rpc = f'ca_file = "{self.ca.file}" {checks}'
        self.clients[0].flags += (f"-hcl=tls {{ internal_rpc {{ {rpc} }} }} auto_encrypt {{ tls = true }}",)

    def call(self, pair: tuple[str, str] | None, method: Method[Any, Any], request: Any) -> Any:
        """Call the range without an agent. `pair` is a certificate and its key. None: without TLS."""
        range_id = self.wait_until_healthy(PREFIX)["ID"]
        addresses = list_process_addresses(self)
        tls = Tls(TlsOptions(ca_file=self.ca.file, cert_file=pair[0], key_file=pair[1], verify_outgoing=True)) if pair else None

        async def run() -> Any:
            client = GroupClient(Dialer(tls), lambda _: addresses, hold_time=TIMEOUT_SECONDS if pair else 0)
            try:
                return await client.call(range_id, method, request)
            finally:
                await client.close()

        return asyncio.run(run())

    def describe_call(self, pair: tuple[str, str], method: Method[Any, Any], request: Any) -> str:
        """Return the reply of `call` as text, or the status and text of its error."""
        try:
            return str(self.call(pair, method, request))
        except DiscoveryError as error:
            return f"{error.status} {error.text}"

    def connect(self, server: Agent, pair: tuple[str, str]) -> ssl.SSLSocket:
        """Return a TLS connection to the range process of a server."""
        context = self.ca.create_context()
        context.load_cert_chain(*pair)
        with socket.create_connection((server.address, SERVER_PORT), timeout=TIMEOUT_SECONDS) as plain:
            plain.sendall(bytes([CHILD_PROCESS, 0]))
            assert plain.recv(1) == bytes([CHILD_PROCESS])
            plain.sendall(bytes([TLS]))
            return context.wrap_socket(plain, server_hostname=SERVER_NAME)


def locate_ranges(server: Agent) -> Path:
    return own_disk if (own_disk := Path(f"{server.data_dir}-ranges")).exists() else server.data_dir / "ranges"


def locate_replica(server: Agent) -> Path:
    (directory,) = locate_ranges(server).glob("range-*")
    return directory


def write_values(server: Agent) -> None:
    for key, value in VALUES.items():
        until(lambda: server.status_of("PUT", f"/v1/kv/{key}", value)[0] == 200, "a write", SETTLE_SECONDS)  # noqa: B023


def read_values(server: Agent) -> dict[str, bytes | None]:
    path = f"/v1/kv/{PREFIX}?keys&consistent"
    until(lambda: server.status_of("GET", path)[0] in (200, 404), "a leader of the range", SETTLE_SECONDS)
    return {key: server.get(key, "&consistent") for key in VALUES}


def stop(server: Agent) -> None:
    server.signal(signal.SIGTERM)
    server.wait()
