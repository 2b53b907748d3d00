"""The calls with which kubeadm joins and resets a machine, against our members and those of etcd.

Source: `cmd/kubeadm/app/util/etcd` of Kubernetes 1.34.
"""

import signal
import urllib.error
import urllib.request
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import grpc
import pytest

from tests.framework.agents import fresh_address
from tests.framework.features.etcd.helpers import Client, require
from tests.framework.waiting import TIMEOUT_SECONDS, until

from .startup import Member


class RealMember(Member):
    def command(self) -> list[str]:
        return [require("etcd"), f"--config-file={self.log_file.with_suffix('.yml')}"]


class Machines(ExitStack):
    """Members of one cluster. All use the same ports, each at its own address."""

    def __init__(self, directory: Path, *, runs_etcd: bool) -> None:
        super().__init__()
        directory.mkdir()
        self._directory = directory
        self._runs_etcd = runs_etcd

    def start(self, name: str, address: str, others: Sequence[Any] = (), data: str = "") -> Member:
        """Start a member. `others` is the list from `MemberAdd`."""
        peer_url = f"http://{address}:2380"
        cluster = [f"{each.name}={each.peerURLs[0]}" for each in others if each.peerURLs[0] != peer_url]
        text = f"""
            name: {name}
            data-dir: {self._directory / (data or name)}
            listen-client-urls: http://{address}:2379
            advertise-client-urls: http://{address}:2379
            listen-peer-urls: {peer_url}
            initial-advertise-peer-urls: {peer_url}
            initial-cluster: {",".join([*cluster, f"{name}={peer_url}"])}
            initial-cluster-state: {"existing" if others else "new"}
        """
        member = (RealMember if self._runs_etcd else Member)(self._directory, name, text, address)
        member.flags += ('-hcl=performance { leave_drain_time = "1ms" }',)
        self.callback(member.start().kill)
        return member


def call(member: Member, method: str, **fields: Any) -> Any:
    with Client(member.address) as client:
        return client.call(method, **fields)


def repeat(member: Member, method: str, **fields: Any) -> Any:
    """Repeat a call until it succeeds, as kubeadm does."""

    def attempt() -> Any:
        try:
            return [call(member, method, **fields)]
        except grpc.RpcError as error:
            raise ValueError(error.details()) from None

    return until(attempt, f"{method} at {member.name}, see {member.log_file}", 90)[0]


def try_call(member: Member, method: str, **fields: Any) -> tuple[Any, str] | None:
    """Return the error of a call, if it has one."""
    with Client(member.address) as client:
        try:
            client.open(method).receive() if method == "Watch" else client.call(method, **fields)
        except grpc.RpcError as error:
            return error.code(), error.details()
    return None


def find(member: Member, member_id: int) -> Any:
    return next(each for each in repeat(member, "MemberList", linearizable=True).members if member_id == each.ID)


def fetch(member: Member, path: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(f"http://{member.address}:2379{path}", timeout=TIMEOUT_SECONDS) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def join_as_learner(machines: Machines, first: Member, address: str, data: str = "") -> tuple[Member, int]:
    added = repeat(first, "MemberAdd", peerURLs=[f"http://{address}:2380"], isLearner=True)
    assert find(first, added.member.ID) == added.member
    assert (added.member.name, added.member.clientURLs, added.member.isLearner) == ("", [], True)
    second = machines.start("m2", address, added.members, data)
    until(lambda: find(first, added.member.ID).name == "m2", "the id to be started", 90)
    assert find(first, added.member.ID).clientURLs == [f"http://{address}:2379"]
    return second, added.member.ID


def observe_learner(first: Member, learner: Member, learner_id: int) -> list[object]:
    """Return what the learner serves. Then kill it."""
    status = repeat(learner, "Status")
    assert (status.header.member_id, status.isLearner) == (learner_id, True)
    metrics = fetch(learner, "/metrics")[1]
    assert f'etcd_server_id{{server_id="{learner_id:x}"}} 1' in metrics
    assert "etcd_server_is_learner 1" in metrics
    seen: list[object] = [
        try_call(learner, "Range", key=b"a", serializable=True),
        *(try_call(learner, method, key=b"a") for method in ("Range", "Put")),
        *(try_call(learner, method) for method in ("Txn", "MemberList", "LeaseGrant", "Alarm", "Defragment", "Watch")),
        *(fetch(learner, path) for path in ("/readyz/non_learner", "/livez")),
        try_call(first, "MoveLeader", targetID=learner_id),
    ]
    learner.kill()
    call(first, "Put", key=b"a")
    assert find(first, learner_id).isLearner
    return seen


def test_learner_is_that_of_etcd(tmp_path: Path) -> None:
    with Machines(tmp_path / "etcd", runs_etcd=True) as theirs, Machines(tmp_path / "ours", runs_etcd=False) as ours:
        founders = {machines: machines.start("m1", fresh_address()) for machines in (theirs, ours)}
        expected, found = (
            observe_learner(first, *join_as_learner(machines, first, fresh_address())) for machines, first in founders.items()
        )
        assert found == expected


@pytest.mark.long
def test_machine_joins_is_reset_and_joins_again(tmp_path: Path) -> None:
    with Machines(tmp_path / "ours", runs_etcd=False) as machines:
        first = machines.start("m1", fresh_address())
        second, second_id = join_as_learner(machines, first, fresh_address())
        repeat(first, "MemberPromote", ID=second_id)
        assert repeat(second, "Put", key=b"a").header.member_id == second_id

        until(lambda: list(second.log_file.parent.glob("m2/raft/etcd-member-id")), "the id to be stored")
        for member in (second, first):
            member.signal(signal.SIGTERM)
            assert member.wait() == 0
        second.start()
        assert repeat(second, "Status").header.member_id == second_id
        first.start()
        assert not find(second, second_id).isLearner
        assert repeat(second, "Range", key=b"a").header.member_id == second_id

        assert [each.name for each in repeat(second, "MemberRemove", ID=second_id).members] == ["m1"]
        assert second.wait() == 0
        assert second.start().wait() == 1
        assert "To let it join again" in second.log()

        replacement, new_id = join_as_learner(machines, first, second.address, data="emptied")
        repeat(first, "MemberPromote", ID=new_id)
        assert repeat(replacement, "Range", key=b"a").count == 1
        assert second_id != new_id

        urls = [f"http://{fresh_address()}:2380"]
        call(first, "MemberUpdate", ID=new_id, peerURLs=urls)
        assert find(replacement, new_id).peerURLs == urls
