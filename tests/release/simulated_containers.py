"""Agents that run with the entry point, mounts and variables of a container, but without an image or a container runtime."""

import json
import os
import shlex
import subprocess
import sys
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tests.cluster.agents import Agent, until
from tests.cluster.network import Network

PACKAGING = Path(__file__).parents[2] / "packaging"
PROGRAM = Path(sys.executable).with_name("discovery")
WAIT_SECONDS = 120


class SimulatedContainer(Agent):
    """Agent on a host of `network`. It resolves names with the file `hosts` in `folder`.

    `mounts` has the source of each folder in the container. Only folders below /etc and /var/lib are possible.
    """

    def __init__(
        self,
        folder: Path,
        name: str,
        network: Network,
        host: int,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        mounts: Mapping[str, Path],
    ) -> None:
        super().__init__(folder, name, *arguments, address=network.addresses[host])
        programs, changes = folder / "bin", folder / "changes"
        if not programs.exists():
            changes.mkdir()
            programs.mkdir()
            for program in ("consul", "discovery"):
                (programs / program).symlink_to(PROGRAM)
            (programs / "docker-entrypoint.sh").write_bytes((PACKAGING / "docker-entrypoint.sh").read_bytes())
            (programs / "docker-entrypoint.sh").chmod(0o755)
        self.entry_point = ["docker-entrypoint.sh"]
        setup = [f"hostname {name}", f"mount -t tmpfs tmpfs {changes}"]
        for number, target in enumerate(("/etc", "/var/lib")):
            upper, work = changes / f"upper{number}", changes / f"work{number}"
            setup += [
                f"mkdir {upper} {work}",
                f"mount -t overlay none -o lowerdir={target},upperdir={upper},workdir={work} {target}",
            ]
        setup.append(f"touch /etc/hosts; mount --bind {folder}/hosts /etc/hosts")
        for target, source in mounts.items():
            source.mkdir(parents=True, exist_ok=True)
            mode = "ro" if target.startswith("/etc") else "rw"
            setup += [f"mkdir -p {target}", f"mount --bind -o {mode} {shlex.quote(str(source))} {target}"]
        # The user stays root, because others may be unable to read the Python environment of the tests.
        variables = {"CONSUL_UID": "0", "CONSUL_GID": "0", "PATH": f"{programs}:{os.environ['PATH']}", **environment}
        self.prefix = [*network.prefix(host), "unshare", "--mount", "--uts", "sh", "-ec", "\n".join([*setup, 'exec "$@"']), "sh"]
        self.prefix += ["env", *(f"{key}={value}" for key, value in variables.items())]

    def command(self) -> list[str]:
        return [*self.entry_point, *self.flags]

    def execute(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a command in the container."""
        return subprocess.run([*self.prefix, *command], capture_output=True, text=True, check=False, timeout=WAIT_SECONDS)

    def call(self, token: str, method: str, path: str, body: object = None) -> Any:
        """Send a request with a token from outside the container. Raises `urllib.error.HTTPError`."""
        headers = {"X-Consul-Token": token}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://{self.address}:8500{path}", data, headers, method=method)
        with urllib.request.urlopen(request, timeout=15) as response:
            return json.loads(response.read() or "null")


@contextmanager
def started(containers: Sequence[SimulatedContainer]) -> Iterator[None]:
    """Start the containers, and kill them afterwards. Add their logs to an exception of the block."""
    with ExitStack() as cleanup:
        for container in containers:
            cleanup.callback(container.start().kill)
        try:
            yield
        except Exception as error:
            for container in containers:
                error.add_note(f"{container.name}:\n{container.log()[-3000:]}")
            raise


def read_token(folder: Path) -> str:
    """Return the management token that `discovery init` has written to `folder`."""
    return (folder / "operator/management.token").read_text().strip()


def check_cluster(client: SimulatedContainer, servers: Sequence[SimulatedContainer], token: str) -> None:
    """Check that the agents form a cluster with access control and TLS, in which a service of the client agent is resolved."""

    def read(path: str) -> Any:
        return client.call(token, "GET", path)

    def list_synchronized_nodes() -> set[tuple[str, str]]:
        # The leader adds each member to the catalog. Only an agent with a valid token adds its tagged addresses.
        return {(node["Node"], node["Address"]) for node in read("/v1/catalog/nodes") if node["TaggedAddresses"]}

    def list_voters() -> set[str]:
        return {server["Address"] for server in read("/v1/operator/raft/configuration")["Servers"] if server["Voter"]}

    def list_members_with_tls() -> set[str]:
        return {member["Name"] for member in read("/v1/agent/members") if member["Tags"].get("use_tls")}

    nodes = {(agent.name, agent.address) for agent in (client, *servers)}
    until(lambda: list_synchronized_nodes() == nodes, "all agents to register", WAIT_SECONDS)
    until(lambda: list_voters() == {f"{server.address}:8300" for server in servers}, "all servers to vote", WAIT_SECONDS)
    until(
        lambda: client.call(token, "PUT", "/v1/agent/service/register", {"Name": "web"}) is None, "a registration", WAIT_SECONDS
    )
    until(lambda: [str(record.rdata) for record in client.dns("web.service.consul").rr] == [client.address], "DNS", WAIT_SECONDS)
    until(lambda: client.status_of("PUT", "/v1/kv/open", b"yes")[0] == 403, "a write without a token to be denied", WAIT_SECONDS)
    agent = until(lambda: read("/v1/agent/self"), "the settings of the client agent", WAIT_SECONDS)
    assert agent["Stats"]["serf_lan"]["encrypted"] == "true"
    until(lambda: list_members_with_tls() == {server.name for server in servers}, "all servers to announce TLS", WAIT_SECONDS)
