"""Creation of a cluster by a majority of its initial members, in virtual time."""

import random
import socket
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest

from discovery.model.rpc.requests import BootstrapReply, BootstrapRequest
from discovery.replication.bootstrap import Bootstrap
from tests.framework.agents import SEEDS, BackEnd
from tests.framework.plugins.tiers import split_cases
from tests.framework.ports import free_port
from tests.framework.virtual.agents import current_links, run_virtual_agents
from tests.framework.waiting import until

from .virtual_members import Member, create_members, encode

CREATION = "attempting bootstrap"
OTHER_KEY = "-encrypt=" + encode("another gossip key of 32 bytes..")
SEARCH_SECONDS = 3
OBSERVATION_SECONDS = 20
"""Several times as long as members wait for an absent one."""


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@pytest.fixture
def hosts(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Return the addresses of the host names that end with `.test`."""
    addresses: dict[str, str] = {}
    look_up = socket.getaddrinfo

    def replacement(host: Any, *arguments: Any, **keywords: Any) -> Any:
        if str(host).endswith(".test") and host not in addresses:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return look_up(addresses.get(host, host), *arguments, **keywords)

    monkeypatch.setattr(socket, "getaddrinfo", replacement)
    return addresses


def count_creations(*members: Member) -> int:
    return sum(member.log().count(CREATION) for member in members if member.log_file.exists())


@pytest.mark.parametrize("has_names", [False, True], ids=["addresses", "names"])
@pytest.mark.effect_of("etcd.initial_cluster")
def test_majority_serves_and_a_late_member_joins_despite_authentication(
    tmp_path: Path, hosts: dict[str, str], has_names: bool
) -> None:
    with create_members(tmp_path, 3, hosts=hosts if has_names else None) as members:
        first, second, late = members
        # As in Kubernetes, the name gets its address only when the member starts.
        hosts.pop("c.test", None)
        first.start().wait_for_log("expected 2 of the servers a, b, c, found 1")
        second.start().write("early")
        first.enable_authentication()
        until(lambda: "cluster id created" in first.log() + second.log(), "the cluster id")
        before = first.list_members()
        assert (sorted(before), "clientURLs" in before["c"]) == (["a", "b", "c"], False)
        hosts["c.test"] = late.address
        late.start().log_in()
        first.wait_for_members(members)
        after = first.list_members()
        assert after["c"]["ID"] == before["c"]["ID"]
        assert [after[each.name]["peerURLs"] for each in members] == [
            [each.settings["initial-advertise-peer-urls"]] for each in members
        ]
        until(lambda: "promoting server" in first.log() + second.log(), "the vote of the late member")
        late.write("with all")
        first.kill()
        late.write("late")
        assert (late.list_keys(), count_creations(late)) == ({"early", "with all", "late"}, 0)


def test_late_member_is_listed_with_the_texts_of_its_urls(tmp_path: Path) -> None:
    urls = [f"http://localhost:{free_port()}", "http://other.invalid:2380"]
    with create_members(tmp_path, 2) as (first, second):
        for member in (first, second):
            member.settings["initial-cluster"] = f"{member.settings['initial-cluster']},c={urls[0]},c={urls[1]}"
            member.start()
        until(lambda: first.list_members()["c"]["peerURLs"] == urls, "the URLs of the absent member")


def test_advice_without_a_quorum_expects_no_vote_of_a_late_member(tmp_path: Path) -> None:
    with create_members(tmp_path, 3) as (first, second, late):
        first.start()
        second.start().write("key")
        second.kill()
        late.start()
        reason = f"2 of 3 voters reachable; missing: b; no vote before a leader has sent the log: {late.address}:2380"
        first.wait_for_log(f'start the missing servers or repair the network: reason="{reason}"')
        late.kill()
        second.wipe()
        second.start()
        # The start of the absent member would not help.
        first.wait_for_log("too few servers have their log")


@pytest.mark.long
def test_absent_members_count_for_the_quorum_until_they_are_removed(tmp_path: Path) -> None:
    with create_members(tmp_path, 5) as members:
        first, _, third = (member.start() for member in members[:3])
        first.write("three of five")
        third.kill()
        with pytest.raises(OSError, match="503"):
            first.call("kv/put", key=encode("two of five"))
        third.start().write("three again")
        for name in "de":
            first.wait_for("cluster/member/remove", ID=first.list_members()[name]["ID"])
        third.kill()
        first.write("two of three")


@pytest.mark.parametrize(
    "obstacle", ["one link", *(pytest.param(each, marks=pytest.mark.long) for each in ("none", "no gossip", "stopped later"))]
)
def test_members_without_data_create_no_cluster_beside_the_survivor(tmp_path: Path, back_end: BackEnd, obstacle: str) -> None:
    with create_members(tmp_path, 3) as members:
        survivor, *wiped = (member.start() for member in members)
        survivor.write("key")
        for member in wiped:
            member.wipe()
            if obstacle != "none":
                member.flags = (OTHER_KEY,)
        if obstacle == "one link":
            current_links().silence(wiped[0], survivor)
        for member in wiped:
            member.start()
        wiped[1].wait_for_log("already has a cluster")
        if obstacle == "stopped later":
            survivor.kill()
        back_end.sleep(OBSERVATION_SECONDS)
        assert count_creations(*wiped) == 2


def test_port_that_gives_no_valid_reply_is_not_absent(tmp_path: Path, back_end: BackEnd) -> None:
    with create_members(tmp_path, 3) as (first, second, other):
        with socket.create_server((other.address, 2380)):
            first.start()
            second.start().wait_for_log("accepts connections and may have data")
            back_end.sleep(OBSERVATION_SECONDS)
            assert count_creations(first, second) == 0
        first.write("key")


@pytest.mark.long
def test_founder_that_misses_the_confirmation_cannot_help_two_clusters(
    tmp_path: Path, back_end: BackEnd, monkeypatch: pytest.MonkeyPatch
) -> None:
    handle, write = Bootstrap.handle_request, Bootstrap._write_configuration

    def write_unless_shared(self: Bootstrap, servers: Any) -> bool:
        return self._replica.server_id != shared_id and write(self, servers)

    def ignore_confirmation(self: Bootstrap, request: BootstrapRequest) -> BootstrapReply:
        return handle(self, msgspec.structs.replace(request, token="") if self._replica.server_id == shared_id else request)

    with create_members(tmp_path, 5) as members, monkeypatch.context() as patch:
        left, shared, right = members[:2], members[2], members[3:]
        shared_id = "c" * 8 + "-0000-4000-8000-" + "c" * 12
        shared.flags = (f"-node-id={shared_id}",)
        patch.setattr(Bootstrap, "handle_request", ignore_confirmation)
        patch.setattr(Bootstrap, "_write_configuration", write_unless_shared)
        for member in (*left, shared):
            member.start()
        until(lambda: count_creations(*left) == 2, "the first configuration")
        shared.kill()
        patch.undo()
        current_links().silence(left, [shared, *right])
        for member in (shared, *right):
            member.start()
        shared.write("right")
        with pytest.raises(OSError, match="503"):
            left[0].call("kv/put", key=encode("left"))
        current_links().heal_all()
        shared.wait_for_members(members)
        assert [member.list_keys() for member in left] == [{"right"}] * 2


class History:
    """Random starts, stops, wipes and partitions. A cluster whose data is not reachable may be replaced, and no other one."""

    def __init__(self, members: list[Member], rng: random.Random, back_end: BackEnd) -> None:
        self._members, self._rng, self._back_end = members, rng, back_end
        self._side: set[Member] = set()
        self._keys: dict[str, set[str]] = {}
        """Acknowledged keys, by the id of their cluster."""
        self._holders: set[Member] = set()
        """Members that have acknowledged a write since their last wipe."""
        self._near_data: set[Member] = set()
        self._wipes = 0
        self.steps: list[str] = []

    def _list_running(self) -> list[Member]:
        return [member for member in self._members if member.process]

    def create_cluster(self) -> None:
        """Start at least a majority, in any order, and wait until it serves."""
        size = len(self._members)
        for member in self._rng.sample(self._members, self._rng.randint(size // 2 + 1, size)):
            self.steps.append(f"create {member.start().name}")
            self._back_end.sleep(self._rng.choice([0, 0.3, 2, 5.2]))
        for member in self._list_running():
            until(partial(self._write_and_read, member), f"{member.name} to serve after {self.steps}")
        assert len(self._keys) == 1, self.steps

    def change(self) -> None:
        running, majority = self._list_running(), len(self._members) // 2 + 1
        starts = ["start"] * (len(self._members) - len(running))
        action = self._rng.choice([*starts, "kill", "partition", "heal", "wipe", "replace", "replace", "replace"])
        count = self._rng.choice([1, majority - 1, majority, majority])
        candidates = [member for member in self._members if action != "start" or member not in running]
        chosen = self._rng.sample(candidates, min(count, len(candidates)))
        self.steps.append(f"{action} {''.join(member.name for member in chosen)}")
        if action in ("partition", "heal"):
            self._side = set(chosen) if action == "partition" else set()
            current_links().heal_all()
            separate = self._rng.choice([current_links().cut, current_links().silence])
            separate([each for each in chosen if self._side], [each for each in self._members if each not in self._side])
            return
        if action in ("wipe", "replace"):
            # With another key, only the search at the peer ports can find the cluster.
            flags = self._rng.choice([(), (OTHER_KEY,), (OTHER_KEY,)])
            self._holders -= set(chosen)
            self._wipes += len(chosen)
            for member in chosen:
                member.wipe()
                member.flags = flags
        for member in chosen:
            member.kill() if action in ("kill", "wipe") else member.start()
            self._back_end.sleep(self._rng.choice([0, 0, 0.3]))

    def observe(self) -> None:
        running = self._list_running()
        near_data = {each for each in running if any(self._can_reach(each, holder) for holder in self._holders)}
        # A search that has begun before the change may still lead to a cluster.
        self._back_end.sleep(SEARCH_SECONDS if near_data - self._near_data else 0)
        self._near_data = near_data
        creations = count_creations(*near_data)
        self._back_end.sleep(self._rng.choice([0, 2, 8, 8]))
        assert count_creations(*near_data) == creations, self.steps
        serving = {cluster for member in running if (cluster := self._write_and_read(member))}
        # After more wipes, the first cluster may have replaced so many voters that the rest are a quorum.
        assert len(serving) <= 1 or self._wipes > 2, self.steps

    def _can_reach(self, member: Member, other: Member) -> bool:
        return other.process is not None and (member in self._side) == (other in self._side)

    def _write_and_read(self, member: Member) -> str:
        """Return the id of the cluster if the member serves."""
        with suppress(OSError):
            key = encode(f"{len(self.steps)}{member.name}")
            member.call("kv/put", 0.2, key=key)
            self._holders.add(member)
            reply = member.call("kv/range", 0.2, key=encode("\0"), range_end=encode("\0"))
            if cluster := str(reply["header"].get("cluster_id", "")):
                self._keys.setdefault(cluster, set()).add(key)
                assert self._keys[cluster] <= {pair["key"] for pair in reply["kvs"]}, self.steps
            return cluster
        return ""


@pytest.mark.parametrize("number", split_cases(long=[0, 1], exhaustive=range(2, 6)))
def test_generated_histories_never_replace_a_reachable_cluster(
    tmp_path: Path, back_end: BackEnd, request: pytest.FixtureRequest, number: int
) -> None:
    with create_members(tmp_path, (3, 5, 3, 4)[number % 4]) as members:
        rng = random.Random(request.node.name)
        # Most histories soon lose their majority for good, so several short ones find more than a long one.
        for _ in range(3):
            current_links().heal_all()
            for member in members:
                member.wipe()
                member.flags = ()
            history = History(members, rng, back_end)
            history.create_cluster()
            for _ in range(4):
                history.change()
                history.observe()
