"""Two peered clusters. `west` is the acceptor and `east` is the dialer, and each knows the other by that name.

A file that uses this helper requests the fixture `both_back_ends`, unless it imports `Agent` or `Cluster` itself.
"""

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.framework.agents import Agent, Cluster, running
from tests.framework.certificates import Ca
from tests.framework.faults.low_memory import add_limit_file
from tests.framework.operations.tls import files
from tests.framework.waiting import until

GRPC_TLS_PORT: Final = 8503


class Side:
    """One cluster, in a datacenter with its name. With `is_secure`, it has TLS between its agents, and default deny."""

    def __init__(
        self,
        directory: Path,
        name: str,
        *,
        servers: int = 1,
        clients: int = 0,
        is_secure: bool = False,
        flags: Sequence[str] = (),
    ) -> None:
        self.name = name
        self.token = f"{name.encode().hex():0<8.8}-7b3c-4d58-9e21-0c4b8f7a6d13" if is_secure else ""
        """Management token, which the methods of this class send."""
        (directory := directory / name).mkdir(exist_ok=True)
        common = [f"-datacenter={name}", *flags]
        if is_secure:
            ca = Ca(directory)
            tls = files(ca, ca.issue(name, f"server.{name}.consul"))
            tokens = f'tokens {{ initial_management = "{self.token}" agent = "{self.token}" }}'
            common.append(f'-hcl=acl {{ enabled = true default_policy = "deny" {tokens} }}')
            common.append(f"-hcl=verify_incoming = true verify_outgoing = true verify_server_hostname = true {tls}")
        self.cluster = Cluster(directory, servers, clients=clients, flags=common)
        for server in self.cluster.servers:
            server.flags += (f"-grpc-tls-port={GRPC_TLS_PORT}",)

    @property
    def agent(self) -> Agent:
        """Agent that gets the requests: a client agent if there is one, or else a running server."""
        return next(agent for agent in reversed(self.cluster.agents) if agent.process is not None)

    def with_token(self, path: str) -> str:
        """Return the URL path of an endpoint, such as `health/service/api?peer=west`, with the management token."""
        return f"/v1/{path}{'&' if '?' in path else '?'}token={self.token}" if self.token else f"/v1/{path}"

    def http(self, method: str, path: str, body: object = None) -> Any:
        return self.agent.http(method, self.with_token(path), body)

    def register(self, service: str, node: str = "n1", address: str = "10.0.0.1", status: str = "passing", **fields: Any) -> None:
        """Put an instance with one check into the catalog. `fields` are further fields of the service."""
        instance = {"Service": service, "Port": 80, **fields}
        service_id = instance.get("ID", service)
        check = {"CheckID": f"{service_id}-check", "Name": "check", "ServiceID": service_id, "Status": status}
        self.http("PUT", "catalog/register", {"Node": node, "Address": address, "Service": instance, "Check": check})

    def export(self, peer: str, *names: str) -> None:
        """Replace the entry `exported-services` by one that gives these services to `peer`."""
        if names:
            services = [{"Name": name, "Consumers": [{"Peer": peer}]} for name in names]
            self.http("PUT", "config", {"Kind": "exported-services", "Name": "default", "Services": services})
        else:
            self.http("DELETE", "config/exported-services/default")

    def read_peering(self, peer: str) -> Any:
        return self.http("GET", f"peering/{peer}")

    def wait_for_state(self, peer: str, state: str, timeout: float = 30.0) -> Any:
        """Wait until a peering has this state, and return it."""
        until(lambda: self.read_peering(peer)["State"] == state, f"{peer} to be {state} at {self.name}", timeout)
        return self.read_peering(peer)

    def read_health(self, peer: str, service: str) -> dict[str, str]:
        """Return the status of each imported instance, by the name of its node."""
        instances = self.http("GET", f"health/service/{service}?peer={peer}")
        return {each["Node"]["Node"]: "".join(check["Status"] for check in each["Checks"]) for each in instances}

    def wait_for_health(self, peer: str, service: str, expected: dict[str, str], timeout: float = 30.0) -> None:
        until(lambda: self.read_health(peer, service) == expected, f"{service} of {peer} to be {expected}", timeout)


class Pair(NamedTuple):
    west: Side
    east: Side


def create_token(acceptor: Side, peer: str) -> str:
    return str(until(partial(acceptor.http, "POST", "peering/token", {"PeerName": peer}), "a token")["PeeringToken"])


def establish(acceptor: Side, dialer: Side) -> str:
    """Peer two clusters, and wait until both are active. Return the token that was used."""
    token = create_token(acceptor, dialer.name)
    dialer.http("POST", "peering/establish", {"PeerName": acceptor.name, "PeeringToken": token})
    acceptor.wait_for_state(dialer.name, "ACTIVE")
    dialer.wait_for_state(acceptor.name, "ACTIVE")
    return token


@contextlib.contextmanager
def run_sides(directory: Path, *names: str, has_limit_file: bool = False, **options: Any) -> Iterator[list[Side]]:
    """Start clusters that are not peered yet, with the `options` of `Side`. No agent may log an internal error."""
    sides = [Side(directory, name, **options) for name in names]
    with contextlib.ExitStack() as stack:
        for side in sides:
            if has_limit_file:
                add_limit_file(*side.cluster.agents)
            stack.enter_context(running(side.cluster))
        yield sides
    for side in sides:
        for agent in side.cluster.agents:
            log = agent.log()
            assert "Traceback" not in log, log[log.index("Traceback") - 300 :][:4000]


@contextlib.contextmanager
def run_peered(directory: Path, **options: Any) -> Iterator[Pair]:
    """Start `west` and `east` with the `options` of `Side`, and peer them."""
    with run_sides(directory, "west", "east", **options) as (west, east):
        establish(west, east)
        yield Pair(west, east)
