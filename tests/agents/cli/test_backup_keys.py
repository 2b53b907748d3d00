"""Keys of a backup are read without a cluster, and a partial restore changes only what it has shown."""

import io
import json
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.command_line import Result, run_in_process
from tests.framework.consul import run_agent

type Run = Callable[..., Result]


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Agent]:
    with run_agent(Agent(tmp_path, "node", "-server", "-bootstrap")) as agent:
        agent.put("shop/db?flags=18446744073709551615", b"\x00\xff\n")
        for key in ("shop/db-replica", "shop/db/pool", "other"):
            agent.put(key, b"old")
        agent.put("shop/empty", b"")
        (tmp_path / "file").write_bytes(agent.exchange("GET", "/v1/snapshot")[2])
        yield agent


@pytest.fixture
def run(server: Agent, tmp_path: Path) -> Run:
    return partial(run_in_process, address=f"{server.address}:{HTTP_PORT}", variables={}, directory=tmp_path)


def test_backup_is_read_like_the_cluster(run: Run, tmp_path: Path) -> None:
    offline = partial(run, address="127.0.0.1:1")
    for command in (
        "export",
        "export shop/db",
        "export absent",
        "get other",
        "get shop/d",
        "get -base64 -detailed shop/db",
        "get -format=json -recurse shop/",
        "get -keys",
        "get -keys shop/",
        "get -keys -separator= shop/",
        "get -keys -separator=db shop/",
        "get -keys -recurse",
    ):
        action, *arguments = command.split()
        assert offline("kv", action, "-snapshot=file", *arguments)[:2] == run("kv", action, *arguments)[:2], command

    exported = offline("kv", "export", "-snapshot=file").out
    run("kv", "delete", "-recurse", "/")
    assert run("kv", "import", exported).code == 0
    assert run("kv", "export").out == exported

    (tmp_path / "damaged").write_bytes((tmp_path / "file").read_bytes()[:-1])
    for name in ("damaged", "absent", ""):
        assert run("kv", "export", f"-snapshot={name}")[:2] == (1, "")


def test_one_key_is_restored_without_its_neighbours(server: Agent, run: Run) -> None:
    saved = run("kv", "export", "-snapshot=file", "shop/db").out
    for key in ("shop/db-replica", "shop/db2", "shop/db/pool"):
        server.put(key, b"new")
    server.http("DELETE", "/v1/kv/shop/db")
    before = json.loads(run("kv", "export").out)

    for absent in ("shop/db2", "shop/", ""):
        assert "has no key" in run("snapshot", "restore", f"-key={absent}", "file").err
    assert json.loads(run("kv", "export").out) == before

    result = run("snapshot", "restore", "-key=shop/db", "file")
    assert result == (0, "Restored keys: 1 written, 0 deleted, 0 unchanged\n", "Will write: shop/db\n")
    assert json.loads(run("kv", "export").out) == [before[0], json.loads(saved)[0], *before[1:]]


@pytest.mark.parametrize(
    ("path", "written", "deleted"),
    [
        ("shop/db", ["shop/db", "shop/db/pool"], ["shop/db/new"]),
        ("shop/db/", ["shop/db/pool"], ["shop/db/new"]),
        ("shop/db/pool", ["shop/db/pool"], []),
        ("shop", ["shop/db", "shop/db-replica", "shop/db/pool"], ["shop/db/new", "shop/db2"]),
        ("", ["shop/db", "shop/db-replica", "shop/db/pool"], ["shop/db/new", "shop/db2", "shopping/order"]),
    ],
)
def test_only_selects_whole_path_segments(server: Agent, run: Run, path: str, written: list[str], deleted: list[str]) -> None:
    keys = ["shop/db", "shop/db-replica", "shop/db/new", "shop/db/pool", "shop/db2", "shopping/order"]
    for key in keys:
        server.put(key, b"new")
    assert "no keys that begin with" in run("snapshot", "restore", "-only=kv/sho", "file").err
    result = json.loads(run("snapshot", "restore", f"-only=kv/{path}", "-format=json", "file").out)
    assert (result["Written"], result["Deleted"]) == (written, deleted)
    assert {key for key in keys if server.get(key) != b"new"} == {*written, *deleted}


def test_long_list_of_changes_is_shortened(run: Run) -> None:
    run("kv", "import", json.dumps([{"key": f"shop/new{number:02}"} for number in range(70)]))
    assert run("snapshot", "restore", "-only=kv/shop/", "-dry-run", "file").out.count("Would delete") == 70
    shown = run("snapshot", "restore", "-only=kv/shop/", "file").err
    assert shown.count("Will delete: ") == 20
    assert "50 more" in shown


def test_keys_that_change_after_the_preview_remain(server: Agent, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    for key in ("shop/db-replica", "shop/db2", "shop/db3", "shop/empty"):
        server.put(key, b"new")
    server.http("DELETE", "/v1/kv/shop/db")
    later = ("shop/db", "shop/db-replica", "shop/db/pool", "shop/db2", "shop/db4")

    class SlowOperator(io.StringIO):
        def isatty(self) -> bool:
            monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
            return True

        def readline(self, size: int | None = -1, /) -> Any:
            for key in later:
                server.put(key, b"later")
            return "yes\n"

    result = run("snapshot", "restore", "-only=kv/shop/", "file", stdin=SlowOperator())
    assert [server.get(key) for key in later] == [b"later"] * len(later)
    assert result.code == 1
    assert "Not restored: shop/db2\n" in result.err
    assert run("kv", "get", "shop/db3").code == 1
    assert run("kv", "get", "shop/empty").out == "\n"


def test_rollback_without_a_history_names_backups(run: Run) -> None:
    assert "snapshot restore -key=shop/db " in run("kv", "rollback", "-yes", "shop/db").err
