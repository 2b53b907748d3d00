"""`migrate etcd` with real etcd clusters under load. Run with `-s` to see the failed requests and the interruptions."""

import contextlib
import itertools
import os
import re
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest
import yaml

from discovery.features.etcd.agent import INCOMPLETE_MARKER
from discovery.features.migration.takeover.polling import is_closed
from tests.framework.agents import Agent, fresh_address
from tests.framework.certificates import Ca
from tests.framework.features.etcd.helpers import Client, etcd_flag, require
from tests.framework.installed_programs import needs
from tests.framework.waiting import until

from .migration import Job, MigrationRun, running_jobs, start_runs, wait_for_output

pytestmark = needs("etcd")

ALL_KEYS = {"key": b"\0", "range_end": b"\0"}
KEPT_LEASE, LONG_LEASE, REVOKED_LEASE = 1, 2, 3
ERRORS_OF_REPETITIONS = {
    **dict.fromkeys(("MemberAdd", "UserAdd", "RoleAdd", "LeaseGrant"), "already exist"),
    "AuthEnable": "etcdserver: user name",
    "Compact": "has been compacted",
    "LeaseRevoke": "lease not found",
}


@pytest.fixture
def stack() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as exits:
        yield exits


class Member(Agent):
    """Real etcd, or `discovery etcd` with the same flags once `is_replaced` is set."""

    is_replaced = False

    def command(self) -> list[str]:
        return [*([*self.program, "etcd"] if self.is_replaced else [require("etcd")]), *self.flags]


class Run(MigrationRun):
    def command(self) -> list[str]:
        return [*self.program, "migrate", "etcd", *self.flags]

    @property
    def server_pid(self) -> int:
        return int(re.findall(r"as process (\d+)", self.log())[0])


class Cluster:
    """Members with the flags of kubeadm. With `ca`, all need client certificates."""

    def __init__(self, directory: Path, stack: contextlib.ExitStack, ca: Ca | None = None) -> None:
        self._directory, self._stack, self._ca = directory, stack, ca
        self._scheme = "https" if ca else "http"
        self._credentials = None
        self._certificates: dict[str, tuple[str, str]] = {}
        if ca:
            certificate, key = (Path(each).read_bytes() for each in ca.issue("client"))
            self._credentials = grpc.ssl_channel_credentials(Path(ca.file).read_bytes(), key, certificate)
        self.members: list[Member] = []
        self.password = ""
        self.stop_command = f"-stop-command=kill -9 $(cat {directory}/{{name}}.pid)"

    def start_members(self, count: int) -> list[Member]:
        self.members = [Member(self._directory, f"m{number + 1}") for number in range(count)]
        for member in self.members:
            member.flags = self._list_flags(member, self.members, "new")
            self.start(member)
        # kubeadm adds the members one by one, and does not update the flags of the earlier ones.
        for position, member in enumerate(self.members):
            member.flags = self._list_flags(member, self.members[: position + 1], "existing" if position else "new")
            self.wait_for("Range", member, key=b"a")
        return self.members

    def add_learner(self) -> Member:
        member = Member(self._directory, "learner")
        self.wait_for("MemberAdd", peerURLs=[f"{self._scheme}://{member.address}:2380"], isLearner=True)
        self.members.append(member)
        member.flags = self._list_flags(member, self.members, "existing")
        self.start(member)
        until(lambda: all(each.name for each in self.call("MemberList").members), "the learner", 60)
        return member

    def _list_flags(self, member: Member, known: Sequence[Member], state: str) -> tuple[str, ...]:
        client, peer = (f"{self._scheme}://{member.address}:{port}" for port in (2379, 2380))
        peers = ",".join(f"{each.name}={self._scheme}://{each.address}:2380" for each in known)
        flags = [f"--name={member.name}", f"--data-dir={member.data_dir}", "--bcrypt-cost=4", "--strict-reconfig-check=false"]
        flags += [f"--initial-cluster={peers}", f"--initial-cluster-state={state}"]
        flags += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
        flags += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        if self._ca:
            if member.name not in self._certificates:
                self._certificates[member.name] = self._ca.issue(member.name, address=member.address)
            certificate, key = self._certificates[member.name]
            for prefix in ("--", "--peer-"):
                flags += [f"{prefix}cert-file={certificate}", f"{prefix}key-file={key}", f"{prefix}client-cert-auth=true"]
                flags += [f"{prefix}trusted-ca-file={self._ca.file}"]
        return tuple(flags)

    def start(self, member: Member) -> None:
        process = member.start().process
        assert process is not None
        self._stack.callback(member.kill)
        (self._directory / f"{member.name}.pid").write_text(str(process.pid))

    @contextlib.contextmanager
    def connect(self, member: Agent | None = None, user: str = "root") -> Iterator[Client]:
        """Yield a client that has logged in. Its errors become `OSError`."""
        with Client((member or self.members[0]).address, self._credentials) as client:
            try:
                if self.password:
                    client.metadata["token"] = client.call("Authenticate", name=user, password=self.password).token
                yield client
            except grpc.RpcError as error:
                raise OSError(str(error)) from None

    def call(self, method: str, member: Agent | None = None, /, **fields: Any) -> Any:
        with self.connect(member) as client:
            return client.call(method, **fields)

    def wait_for(self, method: str, member: Agent | None = None, /, **fields: Any) -> Any:
        """Repeat a call until it succeeds. Return None if an attempt has taken effect although it has failed."""
        attempts = itertools.count()

        def attempt() -> list[Any]:
            is_repeated = next(attempts) > 0
            try:
                return [self.call(method, member, **fields)]
            except OSError as error:
                if is_repeated and method in ERRORS_OF_REPETITIONS and ERRORS_OF_REPETITIONS[method] in str(error):
                    return [None]
                raise

        return until(attempt, method, 60)[0]

    def wait_for_refusal(self, reason: str, method: str, user: str = "root", /, **fields: Any) -> None:
        """Fail if the call succeeds. Repeat it after other errors, such as those of an election."""

        def attempt() -> bool:
            with pytest.raises(OSError) as refusal, self.connect(user=user) as client:
                client.call(method, **fields)
            if reason not in str(refusal.value):
                raise refusal.value
            return True

        until(attempt, reason, 60)

    def read_history(self, first: int, last: int, member: Agent | None = None) -> list[Any]:
        return until(lambda: self._watch(first, last, member), "the history", 60)

    def _watch(self, first: int, last: int, member: Agent | None) -> list[Any]:
        events: list[Any] = []
        with self.connect(member) as client:
            stream = client.open("Watch")
            stream.send(create_request={**ALL_KEYS, "start_revision": first, "prev_kv": True})
            while not events or events[-1].kv.mod_revision < last:
                response = stream.receive()
                assert not response.canceled, response
                events += response.events
        return [event for event in events if event.kv.mod_revision <= last]

    def create_runs(self, *flags: str) -> list[Run]:
        return [Run(self._directory, f"run-{each.name}", *flags, "--", *each.flags) for each in self.members]

    def restart_as_discovery(self, member: Member, run: Run) -> None:
        os.kill(run.server_pid, signal.SIGTERM)
        until(lambda: has_ended(run.server_pid), "the end of the server")
        member.kill()
        member.is_replaced = True
        self.start(member)


def has_ended(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].startswith("Z")
    except FileNotFoundError, ProcessLookupError:
        return True


def read_files(directory: Path) -> dict[Path, tuple[int, int]]:
    return {path: (path.stat().st_size, path.stat().st_mtime_ns) for path in directory.rglob("*")}


def create_job(
    name: str, connect: Callable[[], contextlib.AbstractContextManager[Client]], request: Callable[[Client, int], bool]
) -> Job:
    """Return a job that keeps its connection until a request fails."""

    def run_requests() -> Iterator[bool]:
        with connect() as client:
            while True:
                yield request(client, next(numbers))

    numbers, results = itertools.count(), run_requests()

    def run_next(_number: int) -> bool:
        nonlocal results
        try:
            return next(results)
        except OSError:
            results = run_requests()
            raise

    return Job(name, run_next)


def create_writer(cluster: Cluster, revisions: dict[bytes, int], member: Agent | None = None) -> Job:
    def write(client: Client, number: int) -> bool:
        key, newest = b"/app/%d" % number, max(revisions.values(), default=0)
        revisions[key] = client.call("Put", key=key, value=b"x").header.revision
        return revisions[key] > newest

    return create_job("writes", partial(cluster.connect, member), write)


def require_writes(cluster: Cluster, revisions: dict[bytes, int], member: Agent) -> None:
    stored = {pair.key: pair.mod_revision for pair in cluster.wait_for("Range", member, **ALL_KEYS).kvs}
    assert revisions.items() <= stored.items()


def enable_authentication(cluster: Cluster) -> None:
    for user in ("root", "app"):
        cluster.wait_for("UserAdd", name=user, password="secret")
        cluster.wait_for("RoleAdd", name=user)
        cluster.wait_for("UserGrantRole", user=user, role=user)
    cluster.wait_for("RoleGrantPermission", name="app", perm={"key": b"/app/", "range_end": b"/app0"})
    cluster.wait_for("AuthEnable")
    cluster.password = "secret"


def renew_lease(client: Client, _number: int) -> bool:
    with contextlib.closing(client.open("LeaseKeepAlive")) as stream:
        stream.send(ID=KEPT_LEASE)
        return bool(stream.receive().TTL == 3000)


@pytest.mark.long
def test_members_with_tls_and_users_lose_nothing(tmp_path: Path, stack: contextlib.ExitStack) -> None:
    # The members trust only this intermediate CA.
    cluster = Cluster(tmp_path, stack, Ca(tmp_path, "issuer", Ca(tmp_path)))
    cluster.start_members(2)
    learner, members = cluster.add_learner(), cluster.members
    enable_authentication(cluster)
    for lease, ttl in ((KEPT_LEASE, 3000), (LONG_LEASE, 3600), (REVOKED_LEASE, 3600)):
        cluster.wait_for("LeaseGrant", ID=lease, TTL=ttl)
        cluster.wait_for("Put", key=b"leased/%d" % lease, lease=lease)
    compacted = cluster.wait_for("Put", key=b"large", value=bytes(300_000)).header.revision
    cluster.wait_for("Compact", revision=compacted)
    cluster.wait_for("LeaseRevoke", ID=REVOKED_LEASE)
    last = cluster.wait_for("DeleteRange", key=b"large").header.revision
    history, before = cluster.read_history(compacted, last), cluster.wait_for("MemberList")

    revisions: dict[bytes, int] = {}
    runs = cluster.create_runs("-user=root:secret", "-yes", f"-endpoints={members[0].address}:2379")
    for run, member in zip(runs, members, strict=True):
        run.flags = (cluster.stop_command.replace("{name}", member.name), *run.flags)
    with running_jobs(create_writer(cluster, revisions, members[1]), create_job("keep-alives", cluster.connect, renew_lease)):
        start_runs(stack, runs)
        for run in runs:
            run.finish()

    assert not any("may be LOST" in run.log() for run in runs)
    assert any("etcd does not store renewals" in run.log() for run in runs)
    assert cluster.read_history(compacted, last) == history
    newest = max(revisions.values())
    assert [each.kv.mod_revision for each in cluster.read_history(last, newest, members[1])] == [*range(last, newest + 1)]
    cluster.wait_for_refusal("compacted", "Range", key=b"large", revision=compacted - 1)
    assert {each.ID for each in cluster.wait_for("LeaseLeases").leases} == {KEPT_LEASE, LONG_LEASE}
    lease = cluster.wait_for("LeaseTimeToLive", ID=LONG_LEASE, keys=True)
    assert (lease.grantedTTL, lease.keys) == (3600, [b"leased/%d" % LONG_LEASE])
    assert 3000 < lease.TTL <= 3605
    cluster.wait_for_refusal("permission denied", "Put", "app", key=b"/app/read-only")

    def count_as_app() -> int:
        with cluster.connect(user="app") as client:
            return int(client.call("Range", key=b"/app/", range_end=b"/app0").count)

    assert until(count_as_app, "the keys of the user app", 60) >= len(revisions)

    etcd_files = [read_files(member.data_dir / "member") for member in members]
    for member, run in zip(members, runs, strict=True):
        cluster.restart_as_discovery(member, run)
        require_writes(cluster, revisions, members[0] if member is learner else member)
    assert [read_files(member.data_dir / "member") for member in members] == etcd_files
    until(lambda: not is_closed(f"{learner.address}:2379"), "the learner", 60)
    until(lambda: describe_members(cluster.call("MemberList")) == describe_members(before), "the ids and URLs of etcd")


def describe_members(listed: Any) -> object:
    return listed.header.cluster_id, sorted(listed.members, key=lambda member: member.ID)


def run_to_end(run: Run, status: int) -> str:
    run.log_file.unlink(missing_ok=True)
    try:
        run.start()
        run.finish(status)
    finally:
        run.stop()
    return run.log()


def test_checks_change_nothing(tmp_path: Path, stack: contextlib.ExitStack) -> None:
    cluster = Cluster(tmp_path, stack)
    (member,) = cluster.start_members(1)
    enable_authentication(cluster)
    manifest = tmp_path / "pod.yaml"
    manifest.write_text(yaml.dump({"spec": {"containers": [{"command": ["etcd", *member.flags]}]}}))

    def check(*flags: str, status: int = 1) -> str:
        return run_to_end(Run(tmp_path, "run", "-dry-run", f"-manifest={manifest}", *flags), status)

    assert "0 leases, 2 users, 2 roles" in check("-user=root:secret", status=0)
    assert "permission denied" in check("-user=app:secret")
    assert "Connection refused" in check(f"-endpoints={fresh_address()}:2379")
    assert "in one way" in check("-node=other")
    assert "there is no v2 API" in run_to_end(Run(tmp_path, "v2", "-dry-run", "--", *member.flags, "--enable-v2"), 1)
    assert [path.name for path in member.data_dir.iterdir()] == ["member"]
    (member.data_dir / "raft").mkdir()
    (member.data_dir / INCOMPLETE_MARKER).touch()
    cluster.wait_for("Alarm", action="ACTIVATE", memberID=1, alarm="NOSPACE")
    with socket.create_server((member.address, 8310)):
        output = check("-user=root:secret")
    assert "raft, expected only etcd's directory member: delete these, which a killed migration has left" in output
    assert f"{member.address}:8310 is in use" in output
    assert "alarm NOSPACE" in output


@pytest.mark.long
def test_single_member_is_undone_then_loses_nothing(tmp_path: Path, stack: contextlib.ExitStack) -> None:
    cluster = Cluster(tmp_path, stack)
    (member,) = cluster.start_members(1)
    revisions: dict[bytes, int] = {}

    def undo(cause: Callable[[Run], object], reason: str) -> None:
        (run,) = runs = cluster.create_runs("-yes")
        run.log_file.unlink(missing_ok=True)
        start_runs(stack, runs)
        wait_for_output(runs, "NOW STOP etcd")
        with pytest.raises(OSError, match="corrupt cluster"):
            cluster.call("Put", key=b"refused")
        cause(run)
        run.finish(1)
        assert reason in run.log()
        assert "The migration is undone" in run.log()
        assert [path.name for path in member.data_dir.iterdir()] == ["member"]

    def restart_and_interrupt(run: Run) -> None:
        refused = subprocess.run([*member.program, "etcd", *member.flags], capture_output=True, text=True, timeout=60)
        assert '"migrate etcd" has not finished' in refused.stderr
        run.signal(signal.SIGINT)

    with running_jobs(writer := create_writer(cluster, revisions)):
        undo(restart_and_interrupt, "interrupted")
        writer.wait_for_progress()
        undo(lambda _: cluster.call("RoleAdd", name="late"), "users or roles have changed")
        writer.wait_for_progress()
        (run,) = runs = cluster.create_runs("-yes")
        run.log_file.unlink()
        start_runs(stack, runs)
        wait_for_output(runs, "NOW STOP etcd")
        # A supervisor restarts the member faster than the command can notice its stop.
        run.signal(signal.SIGSTOP)
        member.kill()
        cluster.start(member)
        cluster.wait_for("Range", key=b"a")
        with pytest.raises(OSError, match="corrupt cluster"):
            cluster.call("Put", key=b"refused")
        member.kill()
        run.signal(signal.SIGCONT)
        run.finish()
    assert cluster.wait_for("RoleList").roles == ["late"]
    cluster.restart_as_discovery(member, run)
    require_writes(cluster, revisions, member)


@pytest.mark.long
def test_member_keeps_the_texts_of_its_peer_urls(tmp_path: Path, stack: contextlib.ExitStack) -> None:
    cluster = Cluster(tmp_path, stack)
    (member,) = cluster.start_members(1)
    urls = [f"http://{member.address}:2380", "http://localhost:1"]
    cluster.wait_for("MemberUpdate", ID=cluster.call("MemberList").members[0].ID, peerURLs=urls)
    (run,) = runs = cluster.create_runs("-yes", cluster.stop_command)
    start_runs(stack, runs)
    run.finish()
    assert cluster.wait_for("MemberList").members[0].peerURLs == urls


@pytest.mark.long
def test_server_with_addresses_of_its_own_serves_only_after_the_stop(tmp_path: Path, stack: contextlib.ExitStack) -> None:
    cluster = Cluster(tmp_path, stack)
    cluster.start_members(1)
    new = Agent(tmp_path, "new", "-server", "-bootstrap", etcd_flag('election_timeout = "1s"'))
    flags = new.command()[len(new.program) + 1 :]
    runs = [Run(tmp_path, "run", "-yes", f"-endpoints={cluster.members[0].address}:2379", *flags)]
    revision = cluster.wait_for("Put", key=b"a").header.revision
    start_runs(stack, runs)
    wait_for_output(runs, "NOW STOP etcd")
    assert is_closed(f"{new.address}:2379")
    cluster.members[0].kill()
    runs[0].finish()
    assert cluster.wait_for("Range", new, key=b"a").kvs[0].mod_revision == revision
    assert "just before etcd's stop may be LOST" in runs[0].log()


@pytest.mark.long
def test_changes_that_only_other_members_have_stored_undo_the_migration(tmp_path: Path, stack: contextlib.ExitStack) -> None:
    cluster = Cluster(tmp_path, stack)
    members = cluster.start_members(3)
    enable_authentication(cluster)
    runs = cluster.create_runs("-user=root:secret", "-yes")
    start_runs(stack, runs)
    wait_for_output(runs, "NOW STOP etcd")
    (position,) = (number for number, run in enumerate(runs) if "NOW STOP etcd" in run.log())
    coordinator, own = runs[position], members[position]
    others = [member for member in members if member is not own]
    # The coordinator sees the changes neither through etcd's API nor in the files of its own member.
    coordinator.signal(signal.SIGSTOP)
    own.kill()
    cluster.wait_for("RoleAdd", others[0], name="late")
    with cluster.connect(others[0]) as client:
        client.call("RoleGrantPermission", name="late", perm={"key": b"a"})
        client.call("RoleRevokePermission", role="late", key=b"a")
        client.call("UserAdd", name="late", password="secret")
        client.call("UserChangePassword", name="late", password="other")
        client.call("UserGrantRole", user="late", role="late")
        client.call("UserRevokeRole", name="late", role="late")
        client.call("RoleDelete", role="late")
        client.call("UserDelete", name="app")
        client.call("Alarm", action="DEACTIVATE", memberID=1, alarm="NOSPACE")
        client.call("MemberAdd", peerURLs=["http://127.0.0.1:1"], isLearner=True)
        client.call("AuthDisable")
        client.metadata.clear()
        client.call("AuthEnable")
    for member in others:
        member.kill()
    coordinator.signal(signal.SIGCONT)
    until(lambda: re.search("NOW START etcd|as process", coordinator.log()), "the coordinator's decision", 60)
    assert "NOW START etcd" in coordinator.log()
    for member in members:
        cluster.start(member)
    for run in runs:
        run.finish(1)
    assert (
        f"{others[0].name}: alarm disarm, auth disable, auth enable, change of members, role add, role delete, "
        "role grant-permission, role revoke-permission, user add, user delete, user grant-role, user passwd, user revoke-role"
    ) in coordinator.log()
    assert cluster.wait_for("UserList").users == ["late", "root"]
    cluster.wait_for("Put", key=b"accepted")
