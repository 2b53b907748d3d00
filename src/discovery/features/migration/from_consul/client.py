"""The running Consul cluster, as its HTTP API shows it."""

from typing import Any, NamedTuple

import msgspec

from discovery.api_client.client import Client, RequestError
from discovery.base.identifiers import get_host, join_host_port
from discovery.cli.errors import CommandError
from discovery.config.options import Options
from discovery.features.migration import CONSUL_FORMAT
from discovery.features.migration.snapshot.conversion import Conversion
from discovery.features.migration.takeover.temporary_file import store_temporarily
from discovery.model.agent import MemberInfo
from discovery.model.records import RaftServer
from discovery.wire.archive import read_start


class RaftStatus(NamedTuple):
    """Raft state of one server. `peers` is the number of the other voters."""

    is_leader: bool
    last_term: int
    commit_index: int
    has_applied_all: bool
    peers: int


class ConsulAgent:
    """Client of one Consul agent. All methods raise `RequestError`."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.config: dict[str, Any] = client.describe_agent()["DebugConfig"]

    def list_servers(self) -> list[RaftServer]:
        return msgspec.convert(self.client.get("/v1/operator/raft/configuration").json()["Servers"], list[RaftServer])

    def find_leader(self) -> RaftServer:
        return max(self.list_servers(), key=lambda server: server.leader)

    def list_members(self, *, wan: bool = False) -> list[MemberInfo]:
        members = self.client.get("/v1/agent/members", {"wan": "1" if wan else None}).json()
        return msgspec.convert(members or [], list[MemberInfo])

    def is_gossip_encrypted(self) -> bool:
        return bool(self._read_stats()["serf_lan"]["encrypted"] == "true")

    def list_gossip_keys(self) -> set[str]:
        pools = self.client.get("/v1/operator/keyring", {"local-only": "true"}).json()
        return {key for pool in pools if not pool["WAN"] for key in pool["Keys"]}

    def read_raft_status(self) -> RaftStatus:
        raft = self._read_stats()["raft"]
        return RaftStatus(
            is_leader=raft["state"] == "Leader",
            last_term=int(raft["last_log_term"]),
            commit_index=int(raft["commit_index"]),
            has_applied_all=raft["applied_index"] == raft["commit_index"] and raft["fsm_pending"] == "0",
            peers=int(raft["num_peers"]),
        )

    def _read_stats(self) -> Any:
        return self.client.describe_agent()["Stats"]

    def read_state(self, options: Options, previous: Conversion | None = None) -> Conversion:
        """Convert a new snapshot. A server returns its own state, even without a leader."""
        with store_temporarily(self.client.download("/v1/snapshot", {"stale": True}), options.data_dir) as archive:
            if not read_start(archive).startswith(CONSUL_FORMAT.signature):
                raise CommandError(f"the servers behind {self.client.endpoint.url} run discovery already, expected Consul")
            # The next copy is compared with these keys.
            return Conversion(archive, previous, holds_keys=True, is_secondary=options.primary_datacenter != options.datacenter)

    def connect_to(self, server: RaftServer) -> ConsulAgent:
        """Return a client of `server`, which is this agent or has the same HTTP port. Raises `CommandError`."""
        if self.config["NodeID"] == server.id:
            return self
        host = get_host(server.address)
        endpoint = self.client.endpoint
        try:
            at_host = endpoint._replace(host=host, authority=join_host_port(host, endpoint.port), servers=None)
            agent = ConsulAgent(self.client._replace(endpoint=at_host))
            if agent.config["NodeID"] == server.id:
                return agent
            reason = f"the agent there is {agent.config['NodeName']}"
        except RequestError as error:
            reason = str(error)
        raise CommandError(
            f"cannot reach the HTTP API of the Consul server {server.node} ({reason}). Pass its address with -http-addr. "
            "If it listens only on its loopback address, forward a port with ssh -L"
        )


def format_gossip_address(member: MemberInfo) -> str:
    return join_host_port(member.addr, member.port)
