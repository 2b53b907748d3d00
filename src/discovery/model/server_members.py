"""Servers among the gossip members, described by Consul's tags.

Source: tags that Consul agents send (role, dc, id, port, bootstrap, expect, vsn, raft_vsn, build).
"""

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Final, Protocol

import msgspec

from discovery.base.identifiers import Address, ServerId, join_host_port
from discovery.base.release import PREVIOUS_RELEASE, RELEASE_TAG

ALIVE = 1
LEAVING = 2
LEFT = 3
FAILED = 4
STATUS_NAMES: Final = {ALIVE: "alive", LEAVING: "leaving", LEFT: "left", FAILED: "failed"}

SERVER_ROLE: Final = "consul"
"""Value of the gossip tag `role` on servers."""

CONNECT_CA_TAG: Final = "ca"
"""Gossip tag of all our servers. Agents recognize Consul's servers by its absence."""

GRPC_PORT_TAGS: Final = ("grpc_port", "grpc_tls_port")
"""Tags with the open gRPC ports of a server. The leader copies them to the metadata of the service `consul`."""

ENTRY_INTENTIONS_TAG: Final = "ft_si"
"""Gossip tag of servers that offer intentions as config entries.

A secondary datacenter that runs Consul replicates these entries only if the primary's servers have this tag.
"""

CAPABILITIES_TAG: Final = "features"
"""Gossip tag with the names of an agent's capabilities. Consul has no such tag."""

GROUPED_CAPABILITIES: Final = {
    "v5": (
        "etcd", "eread", "gkeys", "ranges", "vault", "subca", "entries", "vip", "proxies", "apigw", "closed", "oidc", "origin",
        "pods", "commands", "history", "edit", "ui", "digest", "delays", "callers", "peering", "rows", "rules", "trust",
    ),
    "8": ("cas", "copy", "excl", "ext", "lcas", "ld", "set", "split"),
}  # fmt: skip
"""Names in `CAPABILITIES_TAG` that stand for several capabilities. Only an agent whose tags are too large uses them.

`v5` has the capabilities of release 0.5.0, and `8` those that 0.8.0 adds. Never change a group after its release.
"""

EXTERNAL_CHECKS_TAG: Final = "ext_checks"
"""Gossip tag of agents that offer to run the checks of external nodes. Consul has no such tag."""
REPORTS_EXTERNAL_CHECKS: Final = ""
"""Value of that tag if the agent reports its checks to the leader. It is empty to save space. Release 0.7.0 sends 1."""

RECONNECT_TIMEOUT_TAG: Final = "rc_tm"
"""Gossip tag with the `advertise_reconnect_timeout` of a client agent."""

RESTART_TAG: Final = "restart"
"""Gossip tag of an agent that is about to stop, and expects to start again. Consul has no such tag."""

PROBLEMS_TAG: Final = "problems"
"""Gossip tag with the names of an agent's lasting problems, separated by spaces. Consul has no such tag."""
SYNC_REJECTED: Final = "sync"
"""Problem of an agent whose node, services or checks the servers keep rejecting."""

START_TAG: Final = "run"
"""Gossip tag with a random value that a server chooses at each start, because gossip does not notice a fast restart."""

ADDRESS_PROOF_TAG: Final = "proof"
"""Gossip tag with which a server shows that it knows the cluster id, and that its address is not forged."""

CLUSTER_TAG: Final = "cluster"
"""Gossip tag of a member that stores the data of a cluster, with a hash of the cluster id."""
CLUSTER_NAME_TAG: Final = "etcd_cluster"
"""Gossip tag with a hash of the name of the cluster. Servers with different values reject each other."""
RESTORED_DIRECTORY_TAG: Final = "etcd_folder"
"""Gossip tag of a server that has started on a directory of `etcdutl snapshot restore`."""

SYNCED_TAG: Final = "synced"
"""Gossip tag that an agent sets after it was marked as failed, once it has synced its checks again.

The leader waits for the tag before it marks the node as alive, so that outdated check results are not served. The value is the
state index at which the node's `serfHealth` check became critical.
"""

PLACEHOLDER_PREFIX: Final = "unstarted:"
"""Prefix of a placeholder's id in the Raft configuration. The rest of the id is a server's name.

A placeholder is a voter that stands for an initial member that was absent when the cluster was created.
"""

CONFIRMATION_TIME: Final = 0.5
"""Seconds that agents wait before they act on a gossip report that a member has failed or left.

This gives a live member time to refute a false report.
"""


class Member(Protocol):
    """Gossip member. `status` is Serf's number."""

    @property
    def name(self) -> str: ...
    @property
    def address(self) -> str: ...
    @property
    def port(self) -> int: ...
    @property
    def tags(self) -> dict[str, str]: ...
    @property
    def status(self) -> int: ...


class ServerMember(msgspec.Struct, frozen=True):
    """Gossip member that is a server of any datacenter."""

    name: str
    id: ServerId
    datacenter: str
    host: str
    port: int
    """Port for RPC and Raft."""
    expect: int
    bootstrap: bool
    voter: bool
    build: str
    status: int
    access_control: bool = False
    """Whether the server has ACLs enabled, which shows that it can read ACL commands in the Raft log."""
    connect_ca: bool = False
    """Whether the server has `CONNECT_CA_TAG`, which Consul's servers do not have."""
    capabilities: frozenset[str] = frozenset()
    start_id: str = ""

    @property
    def rpc_address(self) -> Address:
        return join_host_port(self.host, self.port)


def id_of(member: Member) -> str:
    """Return the node ID that a member reports, in lower case. It is empty if the member reports none."""
    return member.tags.get("id", "").lower()


def parse_capabilities(member: Member) -> frozenset[str]:
    names = frozenset(member.tags.get(CAPABILITIES_TAG, "").split())
    return names.union(*(members for group, members in GROUPED_CAPABILITIES.items() if group in names))


def has_unsupported_release(tags: Mapping[str, str]) -> bool:
    """Return whether a member's tags name one of our releases before the previous one."""
    found = re.match(r"(\d{1,9})\.(\d{1,9})", tags.get(RELEASE_TAG, ""))
    return found is not None and (int(found[1]), int(found[2])) < PREVIOUS_RELEASE


def parse_consul_release(tags: Mapping[str, str]) -> tuple[int, ...]:
    """Return the Consul release that a member's tags report, such as `(1, 16, 4)`. The tuple is empty if they report none."""
    return tuple(map(int, re.findall(r"\d{1,9}", tags.get("build", "").partition(":")[0])[:3]))


def find_consul_release(members: Iterable[Member], host: str) -> tuple[int, ...] | None:
    """Return the oldest Consul release that the caller at `host` may be running, or None if no member runs Consul.

    Normally only the running Consul agents at `host` are considered. If there is none, all running Consul agents are, because NAT
    may have changed the caller's address.
    """
    agents = [each for each in members if CAPABILITIES_TAG not in each.tags]
    running = [each for each in agents if each.status == ALIVE]
    # After a restart, an agent can call before gossip reports that it is alive.
    candidates = [each for each in running if each.address == host] or running + [each for each in agents if each.address == host]
    return min((parse_consul_release(each.tags) for each in candidates), default=None)


def is_read_replica(tags: Mapping[str, str]) -> bool:
    return tags.get("nonvoter") == "1" or tags.get("read_replica") == "1"


def parse_server(member: Member) -> ServerMember | None:
    """Return the server that a member describes, or None for clients and for invalid tags."""
    tags = member.tags
    if tags.get("role") != SERVER_ROLE:
        return None
    try:
        port = int(tags["port"])
        expect = int(tags.get("expect", "0"))
        int(tags["vsn"])
    except KeyError, ValueError:
        return None
    return ServerMember(
        name=member.name,
        id=ServerId(tags.get("id", "")),
        datacenter=tags.get("dc", ""),
        host=member.address,
        port=port,
        expect=expect,
        bootstrap=tags.get("bootstrap") == "1",
        voter=not is_read_replica(tags),
        build=tags.get("build", "").partition(":")[0],
        status=int(member.status),
        access_control=tags.get("acls") == "1",
        connect_ca=tags.get(CONNECT_CA_TAG) == "1",
        capabilities=parse_capabilities(member),
        start_id=tags.get(START_TAG, ""),
    )


def is_placeholder(server_id: ServerId) -> bool:
    """Return whether an id in the Raft configuration is a placeholder for an absent initial member, and not a real server.

    See `replication/bootstrap.py`.
    """
    return server_id.startswith(PLACEHOLDER_PREFIX)


def is_current(server: ServerMember, peers: Collection[ServerId]) -> bool:
    """Return whether a server is alive, or is among the `peers` of the Raft configuration.

    Other servers should be ignored, because gossip continues to list removed servers for days.
    """
    return server.status == ALIVE or server.id in peers


def find_servers(members: Iterable[Member], datacenter: str) -> list[ServerMember]:
    """Return the servers of `datacenter` among `members`, with any status."""
    servers = (parse_server(member) for member in members)
    return [server for server in servers if server is not None and server.datacenter == datacenter]
