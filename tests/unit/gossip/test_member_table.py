"""The indexes and cached forms of the members agree with the members, whatever happens to them."""

import random
from collections import Counter

import pytest

from discovery.gossip.codec import pack
from discovery.gossip.events import MemberStatus
from discovery.gossip.member_table import MemberTable, create_member
from discovery.gossip.members import Node
from discovery.gossip.messages import NodeState
from discovery.gossip.serf_messages import encode_tags

NAMES = ("a", "A", "b", "c", "d")
ROLES = ("consul", "node", "")


def draw_node(rng, name):
    tags = {"build": str(rng.randrange(3))} | ({"role": rng.choice(ROLES)} if rng.random() < 0.8 else {})
    address = (f"10.0.0.{rng.randrange(3)}", rng.randrange(1, 3))
    return Node(
        name, address, encode_tags(tags), bytes(rng.choices((1, 2), k=6)), rng.randrange(3), rng.choice(list(NodeState)), 0, 0
    )


@pytest.mark.parametrize("seed", range(10))
def test_indexes_follow_every_change(seed):
    rng, table = random.Random(seed), MemberTable()
    for _ in range(300):
        node = draw_node(rng, rng.choice(NAMES))
        member = table.get(node.name) or table.add(node)
        match rng.randrange(4):
            case 0:
                table.remove(member)
            case 1:
                table.set_status(member, rng.choice(list(MemberStatus)))
            case _:
                table.set_node(member, node)
        members = [create_member(each.name, each.address, each.tags, each.status, each.vsn) for each in table.values()]
        assert table.list_all() == members
        assert +table.counts == Counter(each.status for each in members)
        for role in ROLES:
            expected = {each.name: each for each in members if each.tags.get("role") == role}
            assert {each.name: each for each in table.list_all(role)} == expected
        assert table.find_spellings("a") == [each for each in members if each.name in "aA"]


@pytest.mark.parametrize("seed", range(3))
def test_encoded_record_follows_every_field(seed):
    rng = random.Random(seed)
    node = draw_node(rng, "a")
    for _ in range(200):
        field = rng.choice(("address", "meta", "vsn", "incarnation", "state"))
        setattr(node, field, getattr(draw_node(rng, "a"), field))
        assert node.encode_record() == pack(node.to_record())
