"""Merge rules of the gossip pools."""

import logging
from collections.abc import Mapping

import pytest
from msgspec.structs import replace

from discovery.daemon.gossip import pools
from discovery.daemon.gossip.pools import MergeRules, member_to_api, validate_wan
from discovery.gossip.events import Member, MemberStatus
from discovery.gossip.serf import RefusedMerge
from discovery.telemetry.rate_limited_log import RateLimitedLog

OUR_ID = "11111111-1111-1111-1111-111111111111"
OTHER_ID = "22222222-2222-2222-2222-222222222222"
RULES = MergeRules("dc1", "ours", OUR_ID)


def member(name: str, tags: Mapping[str, str], status: MemberStatus = MemberStatus.ALIVE) -> Member:
    return Member(
        name=name,
        address="127.0.0.1",
        port=8301,
        tags={"role": "node", "dc": "dc1", "segment": "", **tags},
        status=status,
        protocol_min=1,
        protocol_max=5,
        protocol_cur=2,
        delegate_min=2,
        delegate_max=5,
        delegate_cur=4,
    )


def test_lan_pool_accepts_members_of_same_datacenter() -> None:
    RULES.validate_lan([member("ours", {"id": OUR_ID}), member("other", {"id": OTHER_ID}), member("old", {})])


@pytest.mark.parametrize(
    ("tags", "text"),
    [
        ({"dc": "dc2"}, "Member 'other' part of wrong datacenter 'dc2'"),
        ({"segment": "red"}, "Member 'other' part of wrong segment 'red' (expected '')"),
        ({"id": OUR_ID}, f"Member 'other' has conflicting node ID '{OUR_ID}' with this agent's ID"),
    ],
)
def test_lan_pool_refuses_foreign_members_with_consul_error(tags: dict[str, str], text: str) -> None:
    with pytest.raises(RefusedMerge) as refused:
        RULES.validate_lan([member("other", tags)])
    assert str(refused.value) == text


def test_lan_pool_refuses_duplicate_node_id_unless_one_left() -> None:
    first, second = member("a", {"id": OTHER_ID}), member("b", {"id": OTHER_ID})
    with pytest.raises(RefusedMerge, match=f"Member 'b' has conflicting node ID '{OTHER_ID}' with member 'a'"):
        RULES.validate_lan([first, second])
    RULES.validate_lan([member("a", {"id": OTHER_ID}, MemberStatus.LEFT), second])


def test_wan_pool_accepts_only_servers() -> None:
    validate_wan([member("s.dc1", {"role": "consul"}), member("s.dc2", {"role": "consul", "dc": "dc2"})])
    with pytest.raises(RefusedMerge, match=r"Member 'c\.dc1' is not a server"):
        validate_wan([member("c.dc1", {})])


def test_wan_pool_refuses_members_of_lan_pool() -> None:
    """LAN and WAN pool use the same key, so a message of one could be replayed in the other."""
    with pytest.raises(RefusedMerge, match=r"Member 's' is not in the WAN pool: its name does not end with '\.dc1'"):
        validate_wan([member("s", {"role": "consul"})])


def test_duplicate_node_id_is_logged_with_solution(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pools, "_limited_log", RateLimitedLog(logging.getLogger("test")))
    with pytest.raises(RefusedMerge):
        RULES.validate_lan([member("original", {"id": OTHER_ID}), replace(member("copy", {"id": OTHER_ID}), port=8311)])
    (record,) = caplog.records
    assert "delete the file node-id in the data_dir" in record.getMessage()
    shown = record.fields
    assert (shown["node"], shown["other_node"]) == ("copy", "original")


@pytest.mark.parametrize("names", [["former"], ["former", "new"]])
def test_same_id_at_the_same_address_is_logged_as_a_new_name(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, names: list[str]
) -> None:
    monkeypatch.setattr(pools, "_limited_log", RateLimitedLog(logging.getLogger("test")))
    rules = MergeRules("dc1", "ours", OUR_ID if len(names) == 1 else OTHER_ID, address="127.0.0.1:8301")
    with pytest.raises(RefusedMerge):
        rules.validate_lan([member(name, {"id": OUR_ID}) for name in names])
    assert [record.getMessage().partition(",")[0] for record in caplog.records] == ["agent was renamed"]


def test_member_status_is_a_number_in_api() -> None:
    assert member_to_api(member("a", {}, MemberStatus.FAILED)).status == 4
