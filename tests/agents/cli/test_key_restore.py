"""`snapshot restore -only` with real agents."""

from functools import partial
from pathlib import Path

import pytest

from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.command_line import run_in_process
from tests.framework.consul import ConsulAgent, run_agent
from tests.framework.installed_programs import needs


@pytest.mark.parametrize("kind", [Agent, pytest.param(ConsulAgent, marks=needs("consul"))])
def test_partial_restore_changes_only_the_prefix(tmp_path: Path, kind: type[Agent]) -> None:
    with run_agent(kind(tmp_path, "node", "-server", "-bootstrap")) as agent:
        run = partial(run_in_process, address=f"{agent.address}:{HTTP_PORT}", variables={}, directory=tmp_path)
        for key in ("app/changed", "app/flags?flags=7", "app/same", "apple"):
            agent.put(key, b"old")
        agent.put("app/empty", b"")
        saved = run("kv", "export", "app/")
        assert run("snapshot", "save", "file").code == 0
        for key in ("app/changed", "app/new", "apple"):
            agent.put(key, b"new")
        agent.put("app/flags", b"old")
        agent.http("DELETE", "/v1/kv/app/empty")

        assert "Would delete: app/new\n" in run("snapshot", "restore", "-only=kv/app/", "-dry-run", "file").out
        assert agent.get("app/new") == b"new"
        assert run("snapshot", "restore", "-only", "kv/app/", "file").out == "Restored keys: 3 written, 1 deleted, 1 unchanged\n"
        assert (run("kv", "export", "app/"), agent.get("apple")) == (saved, b"new")


@pytest.mark.parametrize("selection", ["-only=kv/odd//a", "-key=odd//a"])
def test_partial_restore_takes_doubled_slashes_literally(agent: Agent, address: str, tmp_path: Path, selection: str) -> None:
    run = partial(run_in_process, address=address, variables={}, directory=tmp_path)
    agent.put("odd/a", b"clean")
    assert run("kv", "import", '[{"key": "odd//a", "value": "b2xk"}]').code == 0
    assert run("snapshot", "save", "file").code == 0
    assert run("kv", "import", '[{"key": "odd//a", "value": "bmV3"}]').code == 0
    assert run("snapshot", "restore", selection, "file").code == 0
    assert run("kv", "get", "-recurse", "odd/").out == "odd//a:old\nodd/a:clean\n"


def test_partial_restore_leaves_locked_keys_alone(agent: Agent, address: str, tmp_path: Path) -> None:
    run = partial(run_in_process, address=address, variables={}, directory=tmp_path)
    for key in ("jobs/leader", "jobs/plain"):
        agent.put(key, b"old")
    assert run("snapshot", "save", "file").code == 0
    session = agent.http("PUT", "/v1/session/create", {"NodeChecks": []})["ID"]
    for key in (f"jobs/leader?acquire={session}", f"jobs/later?acquire={session}", "jobs/plain"):
        agent.put(key, b"new")
    result = run("snapshot", "restore", "-only=kv/jobs/", "file")
    assert result.out == "Restored keys: 1 written, 0 deleted, 0 unchanged, 2 locked and skipped\n"
    assert "Skipped (locked by a session): jobs/leader\n" in result.err
    assert [agent.get(f"jobs/{name}") for name in ("leader", "later", "plain")] == [b"new", b"new", b"old"]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("-only= file", "expected kv/PREFIX"),
        ("-only=app/ file", "expected kv/PREFIX"),
        ("-only=kv/a -only=kv/b file", 'no keys that begin with "b"'),
        ("-only=kv/ damaged", "Error verifying snapshot"),
        ("-dry-run file", "requires -only"),
        ("file -only=kv/a", "Too many arguments"),
    ],
)
def test_refused_restore_changes_nothing(agent: Agent, address: str, tmp_path: Path, arguments: str, error: str) -> None:
    agent.put("a", b"old")
    _, _, archive = agent.exchange("GET", "/v1/snapshot")
    (tmp_path / "file").write_bytes(archive)
    (tmp_path / "damaged").write_bytes(archive[:-1])
    agent.put("a", b"new")
    result = run_in_process("snapshot", "restore", *arguments.split(), address=address, variables={}, directory=tmp_path)
    assert error in result.err
    assert (result.code, agent.get("a")) == (1, b"new")
