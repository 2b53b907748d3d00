"""A server's view of the other servers."""

from discovery.base.identifiers import Address, ServerId
from discovery.model.server_members import ALIVE, FAILED, ServerMember
from discovery.server.members import Members

SERVERS = [
    ServerMember(name, ServerId(f"{name}-id"), "dc1", "192.0.2.1", 8300, 3, bootstrap=False, voter=True, build="", status=status)
    for name, status in (("own", ALIVE), ("other", ALIVE), ("failed", FAILED))
]
MEMBERS = Members(
    own_id=ServerId("own-id"),
    list_all=list,
    find=lambda name: [],
    list_servers=lambda: SERVERS,
    address_of=lambda server_id: Address(f"{server_id}:8300"),
    set_own_tag=lambda name, value: None,
)


def test_other_servers_exclude_this_server_and_failed_ones() -> None:
    assert [server.name for server in MEMBERS.find_other_servers()] == ["other"]


def test_server_name_falls_back_to_its_address() -> None:
    assert MEMBERS.name_of(ServerId("failed-id")) == "failed"
    assert MEMBERS.name_of(ServerId("unknown")) == "unknown:8300"
