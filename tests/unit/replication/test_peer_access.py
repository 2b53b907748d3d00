"""Rules for Raft connections: which servers are accepted, and how they learn the cluster id."""

from collections.abc import Iterable
from typing import Any

import msgspec
import pytest

from discovery.base.identifiers import Address, ServerId
from discovery.model.server_members import FAILED, LEFT
from discovery.raft.configuration import ChangeKind, ConfigurationChange
from discovery.raft.core import Raft
from discovery.raft.messages import Configuration
from discovery.raft.messages import Server as RaftServer
from discovery.replication.peer_access import PeerAccess
from discovery.replication.server_addresses import ServerAddresses
from discovery.transport.raft.hello import FORMAT, Hello, PeerRefused
from tests.framework.server_rig import NETWORK, FakeMember, client_member
from tests.unit.raft.rig import Cluster

HOSTS = {"s1": "10.0.0.1", "s2": "10.0.0.2", "s3": "10.0.0.3", "s4": "10.0.0.4"}


def server_member(name: str) -> FakeMember:
    tags = {"role": "consul", "dc": "dc1", "id": name, "port": "8300", "vsn": "2"}
    return FakeMember(name=name, address=HOSTS[name], tags=tags)


class Server:
    """Access rules of one server. It knows `members` by gossip."""

    def __init__(self, core: Raft, members: Iterable[str] = ("s1", "s2", "s3")) -> None:
        self.name = core.server_id
        addresses = ServerAddresses(
            self.name, Address(f"{HOSTS[self.name]}:8300"), "dc1", has_contact=lambda server_id: False, is_trusted=lambda _: True
        )
        addresses.update_from_gossip([client_member("client", node_id="client"), *map(server_member, members)])
        self.access = PeerAccess(core, addresses, create_token=lambda: f"token of {self.name}", is_removed=lambda _: False)
        self.greeted: list[str] = []
        self.access.send_hello = self.greeted.append

    def connect(self, other: Server, host: str = "") -> None:
        """Open a connection to `other`, from `host` or from the own address. Raises `PeerRefused`."""
        other.access.check_hello(self.hello(other), host or HOSTS[self.name])

    def hello(self, other: Server) -> Hello:
        return self.access.complete_hello(Hello(FORMAT, "dc1", self.name, False), Address(f"{HOSTS[other.name]}:8300"))


def plain_hello(name: str) -> Hello:
    return Hello(FORMAT, "dc1", ServerId(name), False)


def started_cluster(*, spares: tuple[str, ...] = ()) -> Cluster:
    cluster = Cluster(3, spares=spares)
    cluster.elect("s1")
    return cluster


def create_id(cluster: Cluster, cluster_id: str = "secret") -> None:
    cluster["s1"].propose_configuration(ConfigurationChange(ChangeKind.SET_CLUSTER_ID, cluster_id=cluster_id))
    cluster.stabilize()
    cluster.advance_time(0.2)


@pytest.mark.parametrize(
    ("changes", "host", "reason"),
    [
        ({}, "10.0.0.2", ""),
        ({"server_id": "evil"}, "10.0.0.2", "neither the Raft configuration nor the gossip pool"),
        # The address differs between the processes of a parallel run, but the ID of a test must not.
        pytest.param(
            {"server_id": "client"}, f"{NETWORK}.250", "neither the Raft configuration nor the gossip pool", id="client"
        ),
        ({"server_id": "s1"}, "10.0.0.1", "uses the id of this server"),
        ({}, "10.0.0.3", "must connect from 10.0.0.2"),
        ({"proof": "guessed"}, "10.0.0.3", "must connect from 10.0.0.2"),
        ({"cluster_id": "other"}, "10.0.0.2", "belongs to a different cluster"),
        ({"cluster_id": ""}, "10.0.0.2", "does not know the cluster id yet"),
    ],
)
def test_only_servers_of_the_cluster_are_accepted(changes: dict[str, Any], host: str, reason: str) -> None:
    cluster = started_cluster()
    create_id(cluster)
    hello = msgspec.structs.replace(plain_hello("s2"), **{"cluster_id": "secret", **changes})
    receiver = Server(cluster["s1"])
    if not reason:
        receiver.access.check_hello(hello, host)
        return
    with pytest.raises(PeerRefused, match=reason):
        receiver.access.check_hello(hello, host)


@pytest.mark.parametrize(("receiver", "sender", "is_greeted"), [("s1", "s2", True), ("s3", "s2", False), ("s1", "s4", False)])
def test_leader_presents_the_cluster_id_to_a_peer_that_is_missing_it(receiver: str, sender: str, is_greeted: bool) -> None:
    cluster = started_cluster()
    create_id(cluster)
    server = Server(cluster[receiver], members=HOSTS)
    with pytest.raises(PeerRefused, match="does not know the cluster id yet"):
        server.access.check_hello(plain_hello(sender), HOSTS[sender])
    assert server.greeted == [sender] * is_greeted


def test_cluster_id_is_set_once_and_survives_membership_changes() -> None:
    cluster = started_cluster()
    create_id(cluster)
    create_id(cluster, "another")
    cluster.change("s1", ChangeKind.REMOVE_SERVER, "s3")
    assert cluster["s2"].committed_configuration.cluster_id == "secret"


def test_cluster_id_waits_until_all_servers_have_connected() -> None:
    cluster = started_cluster()
    receiver, others = Server(cluster["s1"]), [ServerId("s2"), ServerId("s3")]
    Server(cluster["s2"]).connect(receiver)
    assert receiver.access.have_connected(others[:1])
    assert not receiver.access.have_connected(others)
    Server(cluster["s3"]).connect(receiver)
    assert receiver.access.have_connected(others)


def test_unknown_address_is_refused_before_there_is_a_cluster_id() -> None:
    cluster = started_cluster()
    with pytest.raises(PeerRefused, match="must connect from"):
        Server(cluster["s3"]).connect(Server(cluster["s1"]), "127.0.0.1")


def test_empty_server_learns_cluster_id_from_the_leader() -> None:
    cluster = started_cluster(spares=("s4",))
    create_id(cluster)
    everybody = tuple(HOSTS)
    leader, new = Server(cluster["s1"], everybody), Server(cluster["s4"], everybody)
    with pytest.raises(PeerRefused, match="it learns it from the leader"):
        new.connect(leader)
    leader.connect(new)
    new.connect(leader)


def test_empty_server_recognizes_leader_at_reused_address() -> None:
    cluster = started_cluster(spares=("s4",))
    create_id(cluster)
    leader, new = Server(cluster["s1"], tuple(HOSTS)), Server(cluster["s4"], ())
    former = server_member("s1")
    new.access._addresses.update_from_gossip([msgspec.structs.replace(former, tags=former.tags | {"id": "former"}), former])
    leader.connect(new)
    new.connect(leader)


def test_server_that_missed_the_cluster_id_learns_it_from_the_leader() -> None:
    cluster = started_cluster()
    cluster.isolate("s3")
    create_id(cluster)
    leader, late = Server(cluster["s1"]), Server(cluster["s3"])
    with pytest.raises(PeerRefused):
        late.connect(leader)
    leader.connect(late)
    late.connect(leader)


def test_uncommitted_cluster_id_gives_way_to_the_id_of_the_next_leader() -> None:
    cluster = started_cluster()
    cluster.isolate("s1")
    cluster["s1"].propose_configuration(ConfigurationChange(ChangeKind.SET_CLUSTER_ID, cluster_id="lost"))
    cluster.stabilize()
    deposed, leader = Server(cluster["s1"]), Server(cluster["s2"])
    leader.connect(deposed)
    deposed.connect(leader)
    cluster.elect("s2")
    cluster["s2"].propose_configuration(ConfigurationChange(ChangeKind.SET_CLUSTER_ID, cluster_id="new"))
    cluster.stabilize()
    cluster.advance_time(0.2)
    with pytest.raises(PeerRefused, match="different cluster"):
        deposed.connect(leader)
    leader.connect(deposed)
    deposed.connect(leader)


def test_server_behind_address_translation_proves_its_address() -> None:
    """Each of them connects from an address that the other one does not know."""
    cluster = started_cluster()
    create_id(cluster)
    first, second = Server(cluster["s1"]), Server(cluster["s2"])
    with pytest.raises(PeerRefused, match="must connect from"):
        first.connect(second, "192.0.2.1")
    assert second.greeted == ["s1"]
    with pytest.raises(PeerRefused, match="must connect from"):
        second.connect(first, "192.0.2.2")
    for _ in range(2):
        first.connect(second, "192.0.2.1")
        second.connect(first, "192.0.2.2")


def test_empty_server_behind_address_translation_joins() -> None:
    cluster = started_cluster(spares=("s4",))
    create_id(cluster)
    hosts = {"s1": "192.0.2.1", "s4": "192.0.2.4"}
    leader, new = (Server(cluster[name], tuple(HOSTS)) for name in hosts)
    attempts = [(leader, new), (new, leader)]
    leader.access.send_hello = lambda server_id: attempts.insert(0, (leader, new))
    new.access.send_hello = lambda server_id: attempts.insert(0, (new, leader))
    refusals = 0
    while attempts:
        source, target = attempts.pop(0)
        try:
            source.connect(target, hosts[source.name])
        except PeerRefused:
            refusals += 1
            attempts.append((source, target))
        assert refusals < 10


def test_proof_of_an_address_is_valid_once() -> None:
    cluster = started_cluster()
    create_id(cluster)
    first, second = Server(cluster["s1"]), Server(cluster["s2"])
    with pytest.raises(PeerRefused):
        first.connect(second, "192.0.2.1")
    second.connect(first)
    recorded = first.hello(second)
    second.access.check_hello(recorded, "192.0.2.1")
    with pytest.raises(PeerRefused):
        second.access.check_hello(recorded, "192.0.2.66")


@pytest.mark.parametrize(
    "report",
    [
        msgspec.structs.replace(server_member("s2"), status=LEFT),
        msgspec.structs.replace(server_member("s2"), status=FAILED),
        client_member("s2", node_id="s2"),
        client_member("s2", node_id="new"),
    ],
)
def test_host_of_a_removed_server_loses_the_permissions_of_a_server(report: FakeMember) -> None:
    first, second = (RaftServer(ServerId(name), Address(f"{HOSTS[name]}:8300")) for name in ("s1", "s2"))
    addresses = ServerAddresses(first.id, first.address, "dc1", has_contact=lambda server_id: False, is_trusted=lambda _: True)
    addresses.update_from_configuration(Configuration((first, second)))
    addresses.update_from_gossip([server_member("s2")])
    addresses.update_from_gossip([report])
    assert addresses.is_known_host(HOSTS["s2"])
    addresses.update_from_configuration(Configuration((first,)))
    assert not addresses.is_known_host(HOSTS["s2"])
    addresses.update_from_gossip([server_member("s2")])
    assert addresses.is_known_host(HOSTS["s2"])
