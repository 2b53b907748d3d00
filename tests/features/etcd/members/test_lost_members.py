"""Members that have lost their data, and `force-new-cluster`, in virtual time."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.features.etcd.rpc.membership import Membership
from tests.framework.agents import SEEDS, BackEnd
from tests.framework.virtual.agents import current_links, run_virtual_agents
from tests.framework.waiting import until

from .virtual_members import Member, create_members, encode

FORCE = "force-new-cluster"


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@pytest.fixture
def members(tmp_path: Path, back_end: BackEnd) -> Iterator[list[Member]]:
    with create_members(tmp_path, 3) as created:
        for member in created:
            member.start()
        created[0].write("old")
        created[0].wait_for_members(created)
        yield created


def add_again(cluster: Member, member: Member) -> None:
    cluster.wait_for("cluster/member/add", peerURLs=[member.settings["initial-advertise-peer-urls"]])
    member.wipe()
    member.settings["initial-cluster-state"] = "existing"
    member.start()


def restart_with_flag(member: Member, is_set: bool = True) -> None:
    member.kill()
    member.settings[FORCE] = is_set
    member.start()


@pytest.mark.long
def test_advice_for_a_member_without_data_works_with_authentication(members: list[Member]) -> None:
    first, second, lost = members
    first.enable_authentication()
    lost.wipe()
    lost.start()
    until(lambda: '"etcdctl member remove" and then' in first.log() + second.log(), "the advice")
    first.wait_for("cluster/member/remove", ID=first.list_members()["c"]["ID"])
    add_again(first, lost)
    first.wait_for_members(members)
    lost.log_in()
    assert lost.list_keys() == {"old"}


def test_survivor_names_the_members_that_have_returned_without_data(members: list[Member]) -> None:
    survivor, *wiped = members
    for member in wiped:
        member.wipe()
    for member in wiped:
        member.start()
    addresses = ", ".join(sorted(f"{member.address}:2380" for member in wiped))
    survivor.wait_for_log(f'may lose writes: reason="3 of 3 voters reachable; no vote because the log was lost: {addresses}"')


def test_recovery_removes_the_added_members_that_did_not_survive(members: list[Member]) -> None:
    first, second, third = members
    for member in (second, third):
        first.wait_for("cluster/member/remove", ID=first.list_members()[member.name]["ID"])
        add_again(first, member)
        first.wait_for_members(members)
    second.wait_for("cluster/member/add", peerURLs=["http://127.0.0.1:1"], isLearner=True)
    member_id = second.list_members()["b"]["ID"]
    for member in members:
        member.kill()
    peers = [{"id": (second.data_dir / "node-id").read_text().strip(), "address": f"{second.address}:2380"}]
    (second.data_dir / "raft/peers.json").write_text(json.dumps(peers))
    second.start()
    assert {name: each["ID"] for name, each in second.list_members().items()} == {"b": member_id}
    # A restart applies the entry of the recovery again, which must not affect later members.
    second.wait_for("cluster/member/add", peerURLs=[third.settings["initial-advertise-peer-urls"]])
    restart_with_flag(second, is_set=False)
    second.write("restarted")
    third.wipe()
    third.start()
    second.wait_for_members([second, third])
    assert second.list_members()["c"]["ID"] == third.list_members()["c"]["ID"]


@pytest.mark.effect_of("etcd.force_new_cluster")
def test_flag_that_stays_set_keeps_the_members_that_were_added_since(members: list[Member]) -> None:
    survivor, second, third = members
    survivor.wait_for("cluster/member/add", peerURLs=["http://127.0.0.1:1"], isLearner=True)
    member_id = survivor.list_members()["a"]["ID"]
    second.kill()
    third.kill()
    restart_with_flag(survivor)
    assert {name: each["ID"] for name, each in survivor.list_members().items()} == {"a": member_id}
    survivor.write("alone")
    # The flag may also be in the settings of the new member.
    second.settings[FORCE] = True
    add_again(survivor, second)
    survivor.wait_for_members([survivor, second])
    until(lambda: "promoting server" in survivor._read_new_log(), "the vote of the new member")
    for member in (survivor, second):
        member.write(member.name)
        restart_with_flag(member)
        member.wait_for_log("force-new-cluster has no effect")
        member.wait_for_members([survivor, second])
    assert second.list_keys() == {"old", "alone", "a", "b"}

    second.kill()
    restart_with_flag(survivor, False)
    survivor.wait_for_log("agent running")
    restart_with_flag(survivor)
    survivor.wait_for_members([survivor])


@pytest.mark.long
def test_dropped_majority_returns_and_changes_nothing(members: list[Member], back_end: BackEnd) -> None:
    survivor, *dropped = members
    current_links().cut(survivor, dropped)
    for number in range(30):
        dropped[0].write(f"lost {number}")
    restart_with_flag(survivor)
    survivor.write("new")
    current_links().heal_all()
    for member in dropped:
        assert member.wait(120) == 0
        assert "permanently removed" in member.log()
    restart_with_flag(survivor, False)
    assert survivor.list_keys() == {"old", "new"}


@pytest.mark.long
def test_removals_are_completed_after_a_crash(members: list[Member], monkeypatch: pytest.MonkeyPatch) -> None:
    survivor, second, _ = members
    survivor.wait_for("cluster/member/add", peerURLs=["http://127.0.0.1:1"], isLearner=True)
    for member in members:
        member.kill()

    async def fail(*_arguments: object) -> None:
        raise OSError("planted")

    with monkeypatch.context() as patch:
        patch.setattr(Membership, "_write", fail)
        restart_with_flag(survivor)
        survivor.wait_for_log("planted")
        with pytest.raises(OSError, match="503"):
            survivor.call("kv/range", key=encode("old"))
    restart_with_flag(survivor, False)
    survivor.wait_for_members([survivor])
    assert second.start().wait(120) == 0


def test_dropped_member_with_the_flag_stays_removed_when_it_is_restarted(
    members: list[Member], monkeypatch: pytest.MonkeyPatch
) -> None:
    survivor, second, _ = members
    for member in members:
        member.kill()
    restart_with_flag(survivor)
    survivor.write("new")

    async def fail(*_arguments: object) -> None:
        raise OSError("planted")

    with monkeypatch.context() as patch:
        # The survivor's leader is quicker than the one that the second member elects.
        patch.setattr(Membership, "_remove_dropped", fail)
        restart_with_flag(second)
        assert second.wait(120) == 0
    restart_with_flag(second)
    second.wait_for_log("force-new-cluster has no effect")
    assert second.wait() == 1
    assert survivor.list_keys() == {"old", "new"}

    survivor.kill()
    (second.data_dir / FORCE).unlink()
    restart_with_flag(second)
    second.write("chosen")
    assert list(second.list_members()) == ["b"]


def test_flag_is_refused_on_a_member_without_a_log(tmp_path: Path) -> None:
    with create_members(tmp_path, 3) as (member, _, _):
        member.start().wait_for_log("cluster not created yet")
        restart_with_flag(member)
        assert member.wait() == 1
        assert "Set it only on the member with the newest data" in member.log()
