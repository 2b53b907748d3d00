"""Clusters of three servers with etcd's API: our agents, or a real etcd for comparison."""

import base64
import contextlib
import json
import subprocess
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from tests.framework.agents import Cluster, fresh_address, running
from tests.framework.features.etcd.helpers import ETCD_PORT, etcd_flag
from tests.framework.waiting import until

from .programs import run_in_background

PEER_PORT = 2380
SIZE = 3


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class Server(NamedTuple):
    address: str
    process: subprocess.Popen[bytes]

    @property
    def endpoint(self) -> str:
        return f"{self.address}:{ETCD_PORT}"

    def call(self, path: str, **request: object) -> Any:
        """Call the JSON gateway. Raises `urllib.error.HTTPError`."""
        with urllib.request.urlopen(f"http://{self.endpoint}/v3/{path}", json.dumps(request).encode(), timeout=15) as response:
            return json.load(response)

    def put(self, key: str, value: str) -> None:
        self.call("kv/put", key=encode(key), value=encode(value))

    def is_leader(self) -> bool:
        status = self.call("maintenance/status")
        return status.get("leader") == status["header"]["member_id"]

    def wait_until_ready(self) -> None:
        until(lambda: self.call("kv/put", key=encode("ready")), f"{self.address} to accept a write")


def find_leader(servers: Sequence[Server]) -> Server:
    return until(lambda: [server for server in servers if server.is_leader()], "a leader")[0]


@contextlib.contextmanager
def run_discovery(directory: Path, *flags: str) -> Iterator[list[Server]]:
    with running(Cluster(directory, SIZE, flags=["-log-level=info", etcd_flag(), *flags])) as cluster:
        servers = [Server(agent.address, agent.process) for agent in cluster.servers if agent.process]
        for server in servers:
            server.wait_until_ready()
        yield servers


@contextlib.contextmanager
def run_etcd(program: str, directory: Path) -> Iterator[list[Server]]:
    addresses = [fresh_address() for _ in range(SIZE)]
    members = ",".join(f"{address}=http://{address}:{PEER_PORT}" for address in addresses)
    with contextlib.ExitStack() as stack:
        servers = []
        for address in addresses:
            client_url, peer_url = f"http://{address}:{ETCD_PORT}", f"http://{address}:{PEER_PORT}"
            flags = [
                f"--name={address}",
                f"--data-dir={directory / address}",
                f"--initial-cluster={members}",
                "--log-level=error",
            ]
            flags += [f"--listen-client-urls={client_url}", f"--advertise-client-urls={client_url}"]
            flags += [f"--listen-peer-urls={peer_url}", f"--initial-advertise-peer-urls={peer_url}"]
            servers.append(Server(address, stack.enter_context(run_in_background(directory / f"{address}.log", program, *flags))))
        for server in servers:
            server.wait_until_ready()
        yield servers
