"""A join that lists the whole pool costs little for the members that a node knows already."""

from unittest import mock

from msgspec.structs import replace

from discovery.gossip import serf
from discovery.gossip.serf_messages import encode_tags

from .rig import Rig, alive, node_record


def test_merge_check_gets_the_tags_of_the_join_and_decodes_only_new_ones() -> None:
    checked = []
    rig = Rig(merge_check=checked.append)
    rig.receive(alive("n2", 1, {"dc": "a"}), alive("n3", 1, {"dc": "a"}))
    tags = {"n2": {"dc": "a"}, "n3": {"dc": "b"}, "n4": {"dc": "c"}}
    with mock.patch.object(serf, "decode_tags", wraps=serf.decode_tags) as decode:
        assert rig.core.check_merge([replace(node_record(name), meta=encode_tags(each)) for name, each in tags.items()]) is None
    assert {member.name: member.tags for member in checked[-1]} == tags
    assert decode.call_count == 2
