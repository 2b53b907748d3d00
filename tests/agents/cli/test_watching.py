"""The file of `watch -output`, and the results that may reach it."""

import contextlib
import errno
import json
import os
import queue
import random
import shutil
from pathlib import Path

import pytest

from discovery.cli.errors import CommandError
from discovery.cli.watching.output_file import open_output
from discovery.cli.watching.results import LatestResult, Reading, Wait
from discovery.model.watches import WatchProgress, build_query
from tests.framework.waiting import until


def accept() -> None:
    """Succeed, as a check or a notification."""


def reject() -> None:
    raise CommandError("rejected")


def read(path: Path) -> bytes | None:
    return path.read_bytes() if path.exists() else None


def install(path: Path, content: bytes) -> None:
    with open_output(str(path)) as file:
        file.install(content, accept)


@pytest.mark.parametrize("is_valid", [False, True])
@pytest.mark.parametrize("old", [None, b"", b"old"])
def test_kill_at_any_step_leaves_a_checked_file_and_its_notification(
    old: bytes | None, is_valid: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A copy of the directory at each `fsync` stands for a kill at that point."""
    live = tmp_path / "live"
    live.mkdir()
    if old is not None:
        (live / "out").write_bytes(old)
    events: list[str] = []
    kills: list[tuple[Path, list[str]]] = []

    def copy(_descriptor: int) -> None:
        kills.append((shutil.copytree(live, tmp_path / str(len(kills))), events.copy()))

    def check() -> None:
        assert read(live / "out") == b"new"
        if not is_valid:
            reject()
        events.append("checked")

    monkeypatch.setattr(os, "fsync", copy)
    with contextlib.suppress(CommandError), open_output(str(live / "out")) as file:
        file.install(b"new", check)
        file.notify(lambda: events.append("notified"))
    monkeypatch.setattr(os, "fsync", lambda _: None)
    assert read(live / "out") == (b"new" if is_valid else old)
    assert len(kills) > 5
    for directory, before in kills:
        assert {name for name in os.listdir(directory) if not name.startswith(".")} <= {"out"}
        was_installed = read(directory / "out") == b"new"
        with open_output(str(directory / "out")) as file:
            file.notify(lambda before=before: before.append("notified"))
        assert read(directory / "out") in ((old, b"new") if "checked" in before else (old,))
        assert "notified" in before or not was_installed
        assert not list(directory.rglob("*.tmp"))


def test_equal_content_is_neither_checked_nor_notified(tmp_path: Path) -> None:
    (tmp_path / "out").write_bytes(b"same")
    with open_output(str(tmp_path / "out")) as file:
        file.install(b"same", reject)
        file.notify(reject)


def test_empty_output_creates_a_missing_file(tmp_path: Path) -> None:
    install(tmp_path / "out", b"")
    assert read(tmp_path / "out") == b""


@pytest.mark.parametrize("check", [accept, reject])
def test_symlink_owner_and_mode_survive(check, tmp_path: Path) -> None:
    target = tmp_path / "available/site"
    target.parent.mkdir()
    target.write_bytes(b"old")
    target.chmod(0o640)
    if os.getuid() == 0:
        os.chown(target, 12, 34)
    before = target.stat()
    (tmp_path / "out").symlink_to("available/site")
    with contextlib.suppress(CommandError), open_output(str(tmp_path / "out")) as file:
        file.install(b"new", check)
    after = target.stat()
    assert (tmp_path / "out").is_symlink()
    assert target.read_bytes() == (b"new" if check is accept else b"old")
    assert (after.st_mode, after.st_uid, after.st_gid) == (before.st_mode, before.st_uid, before.st_gid)


@pytest.mark.skipif(os.getuid() != 0, reason="only root can give a directory to another group")
def test_group_survives_in_a_setgid_directory(tmp_path: Path) -> None:
    (tmp_path / "out").write_bytes(b"old")
    os.chown(tmp_path, -1, 34)
    tmp_path.chmod(0o2755)
    install(tmp_path / "out", b"new")
    assert (tmp_path / "out").stat().st_gid == os.getgid()


@pytest.mark.parametrize("check", [accept, reject])
def test_extended_attributes_survive(check, tmp_path: Path) -> None:
    """POSIX ACLs and SELinux labels are such attributes."""
    path = tmp_path / "out"
    path.write_bytes(b"old")
    os.setxattr(path, "user.label", b"web")
    os.utime(path, (1, 1))
    with contextlib.suppress(CommandError), open_output(str(path)) as file:
        file.install(b"new", check)
    assert os.getxattr(path, "user.label") == b"web"
    assert path.stat().st_mtime > 1


@pytest.mark.skipif(os.getuid() != 0, reason="only root can give a file to another user")
@pytest.mark.parametrize(
    ("call", "number", "advice"), [("fchown", errno.EPERM, "owner and group 12:34"), ("replace", errno.EBUSY, "mount point")]
)
def test_irreplaceable_file_is_explained(call, number, advice, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "out"
    path.write_bytes(b"old")
    os.chown(path, 12, 34)
    original = getattr(os, call)

    def fail(*arguments) -> None:
        if call == "fchown" or Path(arguments[1]) == path:
            raise OSError(number, os.strerror(number))
        original(*arguments)

    monkeypatch.setattr(os, call, fail)
    with pytest.raises(CommandError, match=advice):
        install(path, b"new")
    assert read(path) == b"old"


def test_empty_result_of_a_new_cluster_is_rejected_until_data_returns(tmp_path: Path) -> None:
    def is_accepted(index: int, *, is_empty: bool, query: str = "web") -> bool:
        with contextlib.suppress(CommandError), open_output(str(tmp_path / "out")) as file:
            file.check_index(query, index, is_empty=is_empty)
            return True
        return False

    assert is_accepted(50, is_empty=False)
    assert is_accepted(1, is_empty=True, query="other")
    # A second watch on the file must not erase the first one's index.
    assert is_accepted(60, is_empty=False, query="other")
    assert not is_accepted(1, is_empty=True)
    assert not is_accepted(99, is_empty=True)
    assert is_accepted(7, is_empty=False)
    assert is_accepted(8, is_empty=True)
    assert is_accepted(1, is_empty=True)


@pytest.mark.parametrize("seed", range(20))
def test_file_follows_deletions_but_not_lost_permissions(seed: int) -> None:
    rng = random.Random(seed)
    progress = WatchProgress(build_query("nodes", {}), guards_all_items=True)
    written: set[str] = set()
    for index in range(1, 50):
        stored, readable = ({name for name in "abcd" if rng.random() < 0.8} for _ in range(2))
        body = json.dumps([{"Node": name} for name in sorted(stored & readable)]).encode()
        is_marked = not stored <= readable
        result = progress.record_response(200, index, body, is_marked=is_marked)
        if progress.rules_to_check:
            progress.record_permission(all(rule.name in readable for rule in progress.rules_to_check))
            result = None if progress.is_hidden else progress.record_response(200, index, body, is_marked=is_marked)
        previous = written
        written = {item["Node"] for item in json.loads(result)} if result else written
        assert previous & stored <= written
        if previous <= readable and (previous or stored & readable):
            assert written == stored & readable


def test_unmarked_empty_result_needs_the_permission() -> None:
    """Source: Consul 1.16.4, which marks only a response that has not blocked."""
    progress = WatchProgress(build_query("nodes", {}), guards_all_items=True)
    assert progress.record_response(200, 1, b'[{"Node":"a"}]')
    assert progress.record_response(200, 2, b"[]") is None
    progress.record_permission(False)
    assert "index" not in progress.params
    assert progress.record_response(200, 2, b"[]", is_marked=True) is None


def test_burst_is_held_until_it_ends() -> None:
    readings: queue.Queue[Reading] = queue.Queue()
    latest = LatestResult("key", iter(readings.get, None), Wait(3600, 3600))
    readings.put(Reading(1, "first"))
    assert until(lambda: latest.take(0), "the first result") == Reading(1, "first")
    readings.put(Reading(2, "second", "arrived"))
    until(lambda: latest.problem == "arrived", "the second result")
    assert latest.take(0) is None
    readings.put(None)
    with pytest.raises(CommandError, match="stopped reading"):
        until(lambda: latest.take(0), "the thread to exit")
