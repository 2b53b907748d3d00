"""Address book of the servers."""

import pytest

from discovery.base.identifiers import Address, ServerId
from discovery.raft.messages import Configuration, Server
from discovery.replication.server_addresses import ServerAddresses

LEADER, OLD, NEW = ServerId("leader"), Address("10.0.0.1:8300"), Address("10.0.0.2:8300")


@pytest.mark.parametrize("is_gossip_first", [True, False])
def test_server_in_contact_moves_when_gossip_and_raft_agree(is_gossip_first: bool) -> None:
    addresses = ServerAddresses(
        ServerId("own"), Address("10.0.0.9:8300"), "dc1", has_contact=lambda _: True, is_trusted=lambda _: True
    )
    addresses.update_from_configuration(Configuration((Server(LEADER, OLD),)))
    addresses.announce(LEADER, OLD)
    if is_gossip_first:
        addresses.announce(LEADER, NEW)
        assert addresses.find(LEADER) == OLD
    addresses.update_from_configuration(Configuration((Server(LEADER, NEW),)))
    if not is_gossip_first:
        addresses.announce(LEADER, NEW)
    assert addresses.find(LEADER) == NEW
