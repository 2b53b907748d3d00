"""State files are written atomically, and the agent copes with what a power loss leaves of them."""

import ast
import base64
import errno
import os
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from discovery.acl.settings import TokenSlots
from discovery.base.errors import RequestFailed
from discovery.base.identifiers import ServerId
from discovery.daemon.agent_tokens import FILE_NAME, AgentTokens
from discovery.daemon.gossip import keyring
from discovery.daemon.identity import DataDirectory, IdentityError
from discovery.local.persist import file_name
from discovery.membership.snapshot_file import SnapshotFile
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.storage.disk import Disk
from discovery.storage.files import LOG_FILE, atomic_write
from discovery.storage.log import LogStore
from discovery.syntax.duration import Duration
from tests.framework.paths import SOURCE
from tests.unit.local.helpers import simulate, start_local_state

ID = "5ce9b7a2-5d9c-4b0a-9c3f-0b1c2d3e4f50"
KEY = b"k" * 32
TTL = Duration.from_seconds(600)
CORRUPTIONS: dict[str, Callable[[bytes], bytes]] = {
    "empty": lambda data: b"",
    "truncated": lambda data: data[: len(data) // 3],
    "zeros": lambda data: bytes(len(data)),
    "zeros at the end": lambda data: data[: len(data) // 3].ljust(len(data), b"\0"),
}

Corruption = Callable[[Path], object]


@pytest.fixture(params=CORRUPTIONS)
def corruption(request: pytest.FixtureRequest) -> Corruption:
    return lambda file: file.write_bytes(CORRUPTIONS[request.param](file.read_bytes()))


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[DataDirectory]:
    locked = DataDirectory(tmp_path)
    locked.acquire()
    yield locked
    locked.release()


def fill_disk(*_: object) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


def test_failed_write_leaves_only_the_old_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    atomic_write(tmp_path / "file", b"old")
    with pytest.raises(FileExistsError):
        atomic_write(tmp_path / "file", b"new", may_replace=False)
    monkeypatch.setattr(os, "fsync", fill_disk)
    with pytest.raises(OSError, match=f"No space left on device: '{tmp_path}/file'"):
        atomic_write(tmp_path / "file", b"new")
    assert [(file.name, file.read_bytes()) for file in tmp_path.iterdir()] == [("file", b"old")]


def test_content_is_synced_before_it_gets_its_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "file"
    synced = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append((os.fstat(descriptor).st_ino, file.exists())))
    atomic_write(file, b"new")
    assert synced == [(file.stat().st_ino, False), (tmp_path.stat().st_ino, True)]


def test_no_file_is_written_in_place() -> None:
    writers = {
        str(file.relative_to(SOURCE))
        for file in SOURCE.rglob("*.py")
        if ".write_" in (text := file.read_text())
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Attribute) and node.attr in ("write_text", "write_bytes")
    }
    # A child process writes only to /proc, where files cannot be replaced.
    assert writers <= {"daemon/run.py", "daemon/children/child.py", "testing/launch.py"}, "use atomic_write"


def test_client_replaces_its_node_id(directory: DataDirectory, corruption: Corruption, caplog: pytest.LogCaptureFixture) -> None:
    directory.load_node_id("")
    corruption(directory.path / "node-id")
    assert directory.load_node_id("") == directory.load_node_id("")
    assert caplog.messages == ["incomplete node ID file was replaced"]


def create_server(directory: DataDirectory) -> Path:
    with closing(LogStore(directory.path / "raft" / LOG_FILE)) as log:
        log.claim(ServerId(directory.load_node_id(ID)))
    return directory.path / "node-id"


def test_server_takes_its_node_id_from_its_log(directory: DataDirectory, corruption: Corruption) -> None:
    corruption(file := create_server(directory))
    with pytest.raises(IdentityError, match=f"belongs to node {ID}"):
        directory.load_node_id(ID.replace("5", "6"), is_server=True)
    assert directory.load_node_id("", is_server=True) == file.read_text() == ID


def test_server_without_node_id_file_gets_no_new_id(directory: DataDirectory) -> None:
    (file := create_server(directory)).unlink()
    with pytest.raises(IdentityError, match=f"belongs to server {ID}; if this is that server"):
        directory.load_node_id("", is_server=True)
    assert not file.exists()
    assert directory.load_node_id(ID, is_server=True) == ID


def test_format_version_is_replaced(directory: DataDirectory, corruption: Corruption) -> None:
    directory.release()
    corruption(file := directory.path / "format-version")
    directory.acquire()
    assert file.read_text() == "1\n"


def test_keyring_is_recovered_only_from_encrypt(tmp_path: Path, corruption: Corruption, caplog: pytest.LogCaptureFixture) -> None:
    keyring.save(file := tmp_path / "local.keyring", [KEY])
    corruption(file)
    for _ in range(2):
        with pytest.raises(keyring.KeyringError, match="copy it from another agent, or set encrypt"):
            keyring.load(file, "")
    assert keyring.load(file, base64.b64encode(KEY).decode()) == keyring.read(file) == [KEY]
    assert "incomplete keyring file was replaced" in caplog.text


def test_remaining_keys_are_preferred_to_encrypt(tmp_path: Path) -> None:
    keyring.save(file := tmp_path / "local.keyring", [KEY, b"2" * 16, b"3" * 24, b"4" * 32])
    file.write_bytes(file.read_bytes()[:-10])
    assert keyring.load(file, base64.b64encode(b"retired key 1234").decode()) == [KEY, b"2" * 16, b"3" * 24]


def test_missing_keyring_of_one_pool_does_not_turn_its_encryption_off(tmp_path: Path) -> None:
    keyring.save(tmp_path / "remote.keyring", [KEY])
    with pytest.raises(keyring.KeyringError, match="is missing"):
        keyring.load(tmp_path / "local.keyring", "")


async def test_corrupt_tokens_are_reported_with_advice(tmp_path: Path, corruption: Corruption) -> None:
    tokens = AgentTokens(TokenSlots(), tmp_path)
    tokens.set("agent", "secret")
    await tokens.wait_until_stored()
    corruption(tmp_path / FILE_NAME)
    with pytest.raises(ValueError, match="Delete it, start the agent, and set its tokens again"):
        AgentTokens(TokenSlots(), tmp_path)


@pytest.mark.parametrize("end", ["alive: b 10.0.0.2:83", "\0" * 50])
async def test_gossip_snapshot_continues_after_its_last_whole_line(tmp_path: Path, end: str) -> None:
    (file := tmp_path / "local.snapshot").write_text(f"alive: a 10.0.0.1:8301\n{end}")
    for clock in (0, 7):
        snapshot = SnapshotFile(file, keep_on_leave=False)
        snapshot.open()
        assert (snapshot.content.nodes, snapshot.content.clocks["clock"]) == ({"a": ("10.0.0.1", 8301)}, clock)
        snapshot.flush((7, 0, 0))
        await snapshot.close()


@pytest.mark.parametrize(
    ("check_id", "owner"), [("own", "web"), ("later", "web"), ("_service_maintenance:web", "web"), ("disk", "")]
)
def test_lost_check_is_critical_until_it_is_registered_again(
    tmp_path: Path, corruption: Corruption, check_id: str, owner: str
) -> None:
    async def scenario() -> None:
        local = start_local_state(tmp_path)
        local.add_service(ServiceSpec(name="other"))
        local.add_service(ServiceSpec(name="web", check=CheckSpec(check_id="own", ttl=TTL)))
        local.add_check(CheckSpec(name="later", service_id="web", ttl=TTL))
        local.add_check(CheckSpec(name="disk", ttl=TTL))
        local.set_service_maintenance("web", True, "")
        check_ids = set(local.checks())
        await local.wait_until_stored()
        corruption(tmp_path / "checks" / file_name(check_id))
        for _ in range(2):
            await local.close()
            local = start_local_state(tmp_path)
            lost = [(check.service_id, check.status) for check in local.checks().values() if check.name == "Lost check"]
            assert lost == [(owner, "critical")]
        if "maintenance" in check_id:
            local.set_service_maintenance("web", False, "")
            local.set_service_maintenance("web", True, "")
        else:
            local.add_check(CheckSpec(name=check_id, service_id=owner, ttl=TTL))
        assert {check.check_id for check in local.checks().values() if check.name != "Lost check"} == set(local.checks())
        assert set(local.checks()) == check_ids
        await local.close()

    simulate(scenario())


def test_service_whose_check_cannot_be_stored_never_exists_without_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Disk, "admit_write", lambda self, path, size: fill_disk() if path.name == file_name("own") else None)

    async def scenario() -> None:
        local = start_local_state(tmp_path)
        local.add_service(ServiceSpec(name="web", check=CheckSpec(check_id="own", ttl=TTL)))
        with pytest.raises(RequestFailed, match=r"outcome unknown.*No space"):
            await local.wait_until_stored(service_id="web")
        assert list(local.checks()) == ["own"]
        await local.close()
        restarted = start_local_state(tmp_path)
        assert not restarted.services()
        await restarted.close()

    simulate(scenario())
    assert not (tmp_path / "services" / file_name("web")).exists()
