"""Restores of etcd's snapshots: into a running cluster, and through a directory of etcdutl."""

import os
import shutil
import subprocess
import sys
import urllib.request
from contextlib import suppress
from pathlib import Path

import grpc
import pytest

from discovery.features.etcd.files.directory import EtcdDirectory, UnusableDirectory
from tests.features.etcd.members.startup import Member, run_members
from tests.framework.agents import Agent, fresh_address, run_agent
from tests.framework.features.etcd.helpers import ETCD_PORT, Client, etcdctl, etcdutl, run_etcd_agent, run_real_etcd
from tests.framework.waiting import TIMEOUT_SECONDS, until

from .databases import add_digest, build_file, encode_put

ANN = "--user=ann:word"
TOKEN = "5a1d2f6e-7b3c-4d58-9e21-0c4b8f7a6d13"
ACL = f'-hcl=acl {{ enabled = true tokens {{ initial_management = "{TOKEN}" default = "{TOKEN}" }} }}'


@pytest.fixture(scope="module")
def backup(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a snapshot of a real etcd with authentication. Its key `a` has the value `saved` and a lease."""
    directory = tmp_path_factory.mktemp("backup")
    commands = ["user add root:secret", "user grant-role root root", "user add ann:word", "role add writer"]
    commands += ["role grant-permission writer readwrite a", "user grant-role ann writer", "auth enable"]
    with run_real_etcd(directory, "--bcrypt-cost=4", "--heartbeat-interval=10", "--election-timeout=100") as address:
        with Client(address) as etcd:
            etcd.call("LeaseGrant", ID=7, TTL=3600)
            etcd.call("Put", key=b"a", value=b"saved", lease=7)
        for command in (*commands, f"--user=root:secret snapshot save {directory}/backup.db"):
            etcdctl(address, *command.split())
    return directory / "backup.db"


def run_snapshot_command(*words: str | Path) -> str:
    command = [sys.executable, "-m", "discovery", "snapshot", *words]
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=2 * TIMEOUT_SECONDS).stderr


def read_files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def read_first_answer(address: str) -> list[bytes]:
    """Return the values of `a` in the first response of a server that is starting."""

    answers: list[list[bytes]] = []

    def ask() -> bool:
        with Client(address) as client, suppress(grpc.RpcError):
            answers.append([pair.value for pair in client.call("Range", key=b"a", serializable=True).kvs])
        return bool(answers)

    until(ask, f"an answer of {address}", 4 * TIMEOUT_SECONDS)
    return answers[0]


def test_restore_through_a_client_agent_replaces_only_the_data_of_etcd(backup: Path, tmp_path: Path) -> None:
    # Without ACLs, the snapshot's authentication would lock out the client agent, so the restore would be rejected.
    with (
        run_etcd_agent(tmp_path, "", ACL) as server,
        run_agent(tmp_path, "client", ACL, f"-retry-join={server.address}") as agent,
    ):
        assert agent.put("kept", b"1")
        etcdctl(server.address, "put", "a", "replaced")
        content = backup.read_bytes()
        for corrupt in (content[:9000], content[:-1] + bytes([content[-1] ^ 1]), add_digest(build_file({b"logs": {}}))):
            status, _, text = agent.status_of("PUT", "/v1/snapshot", corrupt)
            assert (status, text.partition(b":")[0]) == (400, b"failed to read snapshot file of etcd")
        assert etcdctl(server.address, "get", "a") == "a\nreplaced\n"

        report = run_snapshot_command("restore", f"-http-addr={agent.address}:8500", backup)
        assert report == run_snapshot_command("inspect", backup)
        assert "Keys 1 Leases 1 Users 2 Roles 1 Revision 2 Authentication on Unchanged: the catalog" in " ".join(report.split())
        assert etcdctl(server.address, ANN, "get", "a") == "a\nsaved\n"
        assert "permission denied" in etcdctl(server.address, ANN, "get", "b", succeeds=False)
        assert "keys([a])" in etcdctl(server.address, ANN, "lease", "timetolive", "7", "--keys")
        etcdctl(server.address, ANN, "put", "a", "later")
        assert agent.get("kept") == b"1"
        server.kill()
        assert server.start().ready().get("kept") == b"1"
        assert etcdctl(server.address, ANN, "get", "a") == "a\nlater\n"


def create_member(directory: Path, addresses: list[str], number: int) -> Agent:
    """Return a member as kubeadm configures it: `initial-cluster` has only the members up to itself."""
    address = addresses[number]
    text = f"""
        name: m{number}
        data-dir: {directory}/m{number}
        wal-dir: {directory}/wal{number}
        listen-client-urls: http://{address}:{ETCD_PORT}
        listen-peer-urls: http://{address}:2380
        initial-cluster: {format_cluster(addresses[: number + 1])}
        initial-cluster-state: {"existing" if number else "new"}
    """
    return Member(directory, f"m{number}", text, address)


def format_cluster(addresses: list[str]) -> str:
    return ",".join(f"m{number}=http://{address}:2380" for number, address in enumerate(addresses))


def restore_directory(file: Path, directory: Path, addresses: list[str], number: int, *flags: str) -> None:
    places = (f"--data-dir={directory}/m{number}", f"--wal-dir={directory}/wal{number}")
    cluster = (f"--initial-cluster={format_cluster(addresses)}", f"--initial-advertise-peer-urls=http://{addresses[number]}:2380")
    etcdutl("restore", file, f"--name=m{number}", *places, *cluster, *flags)


def test_three_members_take_over_their_directories_once(tmp_path: Path) -> None:
    file, addresses = tmp_path / "backup.db", [fresh_address() for _ in range(3)]
    with run_etcd_agent(tmp_path) as old:
        etcdctl(old.address, "put", "a", "saved")
        etcdctl(old.address, "snapshot", "save", str(file))
    for number in range(3):
        restore_directory(file, tmp_path, addresses, number, "--bump-revision=1000", "--mark-compacted")
    files = read_files(tmp_path / "m0") | read_files(tmp_path / "wal0")
    members = [create_member(tmp_path, addresses, number) for number in range(3)]
    with run_members(members):
        assert [read_first_answer(address) for address in addresses] == [[b"saved"]] * 3
        etcdctl(addresses[0], "put", "a", "later")
        assert etcdctl(addresses[2], "get", "a") == "a\nlater\n"
    with run_members(members):
        assert [read_first_answer(address) for address in addresses] == [[b"later"]] * 3
    assert all(path.read_bytes() == content for path, content in files.items())


@pytest.mark.long
def test_majority_of_restored_members_serves_and_the_last_one_joins(backup: Path, tmp_path: Path) -> None:
    addresses = [fresh_address() for _ in range(3)]
    for number in range(3):
        restore_directory(backup, tmp_path, addresses, number)
    late, *others = (create_member(tmp_path, addresses, number) for number in (1, 0, 2))

    def run_as_root(member: Agent, *words: str) -> str:
        until(lambda: urllib.request.urlopen(f"http://{member.address}:{ETCD_PORT}/readyz").read(), member.name, 60)
        return etcdctl(member.address, "--user=root:secret", *words)

    with run_members(others):
        assert run_as_root(others[0], "get", "a") == "a\nsaved\n"
        run_as_root(others[1], "put", "a", "later")
        with run_members([late]):
            assert run_as_root(late, "get", "a") == "a\nlater\n"
            assert "NOT taken over" not in late.log()


@pytest.mark.long
def test_restored_member_with_force_new_cluster_serves_alone(tmp_path: Path) -> None:
    file, addresses = tmp_path / "backup.db", [fresh_address() for _ in range(3)]
    file.write_bytes(add_digest(build_file({b"key": encode_put(2, b"a", b"saved"), b"meta": {}}, 4096)))
    restore_directory(file, tmp_path, addresses, 2)
    member = create_member(tmp_path, addresses, 2)
    member.flags += ("-hcl=etcd { force_new_cluster = true }",)
    for _ in range(2):
        with run_members([member]):
            assert read_first_answer(member.address) == [b"saved"]


def test_start_resumes_an_interrupted_takeover_and_takes_a_later_restore(backup: Path, tmp_path: Path) -> None:
    file, addresses = tmp_path / "large.db", [fresh_address()]
    with run_real_etcd(tmp_path, "--heartbeat-interval=10", "--election-timeout=100") as address, Client(address) as etcd:
        for value in (*[bytes(1_000_000)] * 20, b"saved"):
            etcd.call("Put", key=b"a", value=value)
        etcdctl(address, "snapshot", "save", str(file))
    restore_directory(file, tmp_path, addresses, 0)
    member = create_member(tmp_path, addresses, 0)
    with run_members([member]):
        until(lambda: sum(path.stat().st_size for path in tmp_path.glob("wal0/raft.db*")) > 2 << 20, "the first chunks", 120)
    with run_members([member]):
        assert read_first_answer(addresses[0]) == [b"saved"]

    for name in ("m0", "wal0"):
        shutil.rmtree(tmp_path / name)
    restore_directory(backup, tmp_path, addresses, 0)
    with run_members([member]):
        until(lambda: "revision=2\n" in member.log(), "the takeover", 120)
        assert etcdctl(addresses[0], ANN, "get", "a") == "a\nsaved\n"


def test_directory_that_would_be_ignored_or_is_corrupt_is_refused(backup: Path, tmp_path: Path) -> None:
    etcdutl("restore", backup, f"--data-dir={tmp_path}/data")
    directory, log = EtcdDirectory(f"{tmp_path}/data", ""), tmp_path / "data/raft/raft.db"
    log.parent.mkdir()
    log.touch()
    with pytest.raises(UnusableDirectory, match="has appeared or changed"):
        directory.check()
    log.unlink()
    directory.claim()
    log.touch()
    directory.check()
    directory.database.write_bytes(directory.database.read_bytes()[:9000])
    with pytest.raises(UnusableDirectory, match="has appeared or changed"):
        directory.check()
    log.unlink()
    with pytest.raises(UnusableDirectory, match="it is incomplete"):
        directory.check()


def test_second_restore_of_the_same_file_is_refused(backup: Path, tmp_path: Path) -> None:
    etcdutl("restore", backup, f"--data-dir={tmp_path}/data")
    directory = EtcdDirectory(f"{tmp_path}/data", "")
    os.utime(directory.database, (1e9, 1e9))
    directory.claim()
    (tmp_path / "data/raft").mkdir()
    (tmp_path / "data/raft/raft.db").touch()
    directory.check()
    shutil.rmtree(tmp_path / "data/member")
    etcdutl("restore", backup, f"--data-dir={tmp_path}/restored")
    (tmp_path / "restored/member").rename(tmp_path / "data/member")
    with pytest.raises(UnusableDirectory, match="has appeared or changed"):
        directory.check()


def test_restored_directory_is_refused_if_wal_dir_has_earlier_logs(backup: Path, tmp_path: Path) -> None:
    etcdutl("restore", backup, f"--data-dir={tmp_path}/data")
    (tmp_path / "wal").mkdir()
    for name in ("raft.db", "0000000000000001-0000000000000100.wal"):
        (tmp_path / "wal" / name).touch()
        with pytest.raises(UnusableDirectory, match="has appeared or changed"):
            EtcdDirectory(f"{tmp_path}/data", f"{tmp_path}/wal").check()


@pytest.mark.effect_of("etcd.has_restored_folder")
def test_leader_without_a_directory_lets_the_restored_member_take_over(tmp_path: Path) -> None:
    file, addresses = tmp_path / "backup.db", [fresh_address() for _ in range(3)]
    file.write_bytes(add_digest(build_file({b"key": encode_put(2, b"a", b"saved"), b"meta": {}}, 4096)))
    restore_directory(file, tmp_path, addresses, 0)
    members = [create_member(tmp_path, addresses, number) for number in range(3)]
    for number in (1, 2):
        settings = tmp_path / f"m{number}.yml"
        text = settings.read_text().replace(format_cluster(addresses[: number + 1]), format_cluster(addresses))
        settings.write_text(text.replace("existing", "new"))
    with (tmp_path / "m0.yml").open("a") as slow:
        # So the first leader is almost always another member.
        slow.write("    election-timeout: 10000\n")
    with run_members(members):
        assert [read_first_answer(address) for address in reversed(addresses)] == [[b"saved"]] * 3
        assert "NOT taken over" not in members[0].log()


def test_directory_in_which_etcd_has_run_needs_all_writes_in_its_database(tmp_path: Path) -> None:
    directory = EtcdDirectory(f"{tmp_path}/etcd", "")
    with run_real_etcd(tmp_path, "--heartbeat-interval=10", "--election-timeout=100") as address:
        # etcd writes the version to its log some time after its start.
        version = f"http://{address}:{ETCD_PORT}/version"
        until(lambda: b'"etcdcluster":"3.' in urllib.request.urlopen(version, timeout=TIMEOUT_SECONDS).read(), "the version")
        etcdctl(address, "put", "a", "1")
        # A snapshot makes etcd write its database.
        etcdctl(address, "snapshot", "save", f"{tmp_path}/early.db")
        with pytest.raises(UnusableDirectory, match="etcd is still running"):
            directory.check()
        etcdctl(address, "put", "a", "2")
        etcdctl(address, "snapshot", "save", f"{tmp_path}/single.db")
        shutil.copytree(tmp_path / "etcd", tmp_path / "single")
        etcdctl(address, "member", "add", "other", "--learner", "--peer-urls=http://127.0.0.1:1")
        etcdctl(address, "put", "a", "3")
        etcdctl(address, "snapshot", "save", f"{tmp_path}/late.db")
    EtcdDirectory(f"{tmp_path}/single", "").check()
    with pytest.raises(UnusableDirectory, match="other members may have later writes"):
        directory.check()
    shutil.copy(tmp_path / "early.db", directory.database)
    with pytest.raises(UnusableDirectory, match=r"log ends at index .* migrate etcd"):
        directory.check()
    shutil.rmtree(tmp_path / "etcd/member/wal")
    with pytest.raises(UnusableDirectory, match="log was not found"):
        directory.check()
