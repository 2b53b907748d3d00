"""Tests of `lock` with a real agent: mutual exclusion, stopping the program, and cleanup."""

import contextlib
import json
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.cli.lock_guard import LOCK_DELAY_SECONDS
from discovery.cli.locking import LOCK_FLAGS
from discovery.model.semaphores import SEMAPHORE_FLAGS
from tests.framework.agents import HTTP_PORT, Agent, run_agent
from tests.framework.command_line import PROGRAM, TIMEOUT_SECONDS, FakeAgent, environment, run, start
from tests.framework.installed_programs import find, needs
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("child processes")


def list_pairs(agent: Agent, prefix: str) -> list[dict[str, Any]]:
    status, _, body = agent.status_of("GET", f"/v1/kv/{prefix}?recurse")
    found: list[dict[str, Any]] = json.loads(body) if status == 200 else []
    return found


def get_session(agent: Agent, key: str) -> str:
    return next((pair.get("Session", "") for pair in list_pairs(agent, key) if pair["Key"] == key), "")


def is_clean(agent: Agent, prefix: str) -> bool:
    return not list_pairs(agent, prefix) and not agent.http("GET", "/v1/session/list")


@contextlib.contextmanager
def hold_lock(agent: Agent, address: str, prefix: str, directory: Path, *flags: str) -> Iterator[subprocess.Popen[str]]:
    """Hold a lock until the file `<prefix>.go` exists."""
    script = f"touch {prefix}.in; while [ ! -e {prefix}.go ]; do sleep 0.05; done"
    process = start("lock", *flags, prefix, script, address=address, directory=directory)
    until((directory / f"{prefix}.in").exists, "the holder to acquire the lock")
    go = directory / f"{prefix}.go"
    try:
        yield process
        go.touch()
        assert process.wait(TIMEOUT_SECONDS) == 0
    finally:
        # This also ends the script, which would otherwise keep the output open.
        go.touch()
        process.kill()
        process.communicate()


def test_lock_runs_the_program_and_cleans_up(agent: Agent, address: str) -> None:
    result = run("lock", "-verbose", "once", 'echo "$CONSUL_LOCK_HELD"', address=address)
    assert (result.code, result.err) == (0, "")
    assert result.out.splitlines() == [
        "Setting up lock at path: once/.lock",
        "Attempting lock acquisition",
        "Starting handler",
        "true",
        "Child terminated, releasing lock",
        "Cleanup succeeded",
    ]
    assert is_clean(agent, "once")


def test_lock_key_and_session_match_consul(agent: Agent, address: str, tmp_path: Path) -> None:
    with hold_lock(agent, address, "kind", tmp_path):
        [pair] = list_pairs(agent, "kind")
        assert (pair["Key"], pair["Flags"], pair["Value"]) == ("kind/.lock", 0x2DDCCBC058A50C18, None)
        [session] = agent.http("GET", f"/v1/session/info/{pair['Session']}")
        assert session["Name"].startswith("Consul lock for 'touch kind.in;")
        assert session["Name"].endswith("' at 'kind'")
        assert (session["TTL"], session["Behavior"], session["LockDelay"]) == ("15s", "release", 15 * 10**9)
    assert is_clean(agent, "kind")


@pytest.mark.parametrize("prefix", ["jobs//nightly", "//jobs/./nightly/"])
def test_other_spelling_of_a_prefix_names_the_same_lock(agent: Agent, address: str, prefix: str) -> None:
    # Otherwise a program with the clean spelling could get a second lock.
    result = run("lock", prefix, f"{' '.join(PROGRAM)} kv get -keys -recurse jobs/", address=address)
    assert (result.code, result.out.split()) == (0, ["jobs/nightly/.lock"])


def test_second_lock_waits_for_the_first(agent: Agent, address: str, tmp_path: Path) -> None:
    with hold_lock(agent, address, "one", tmp_path):
        refused = run("lock", "-timeout=300ms", "one", "echo in", address=address)
        assert refused == (1, "", "Shutdown triggered or timeout during lock acquisition\n")
        waiting = start("lock", "one", "echo in", address=address)
        until(lambda: len(agent.http("GET", "/v1/session/list")) == 2, "the other command to wait")
    assert waiting.communicate(timeout=TIMEOUT_SECONDS) == ("in\n", "")
    assert waiting.returncode == 0
    assert is_clean(agent, "one")


@pytest.mark.parametrize(
    ("flags", "command", "code", "out", "err"),
    [
        ([], ["exit 3"], 0, "", "Error running handler: exit status 3\n"),
        (["-child-exit-code"], ["exit 3"], 2, "", "Error running handler: exit status 3\n"),
        (["-child-exit-code"], ["true"], 0, "", ""),
        (["-child-exit-code"], ["kill -9 $$"], 2, "", "Error running handler: signal: killed\n"),
        (["-shell=false"], ["/bin/echo", "a  b", "c"], 0, "a  b c\n", ""),
        (["-shell=false"], ["/nosuch"], 0, "", "Error starting handler: fork/exec /nosuch: no such file or directory\n"),
        ([], ["cat"], 0, "", ""),
        (["-pass-stdin"], ["cat"], 0, "given\n", ""),
    ],
)
def test_lock_reports_how_the_program_ended(
    flags: list[str], command: list[str], code: int, out: str, err: str, agent: Agent, address: str
) -> None:
    assert run("lock", *flags, "ends", *command, address=address, stdin="given\n") == (code, out, err)
    assert is_clean(agent, "ends")


def test_lost_lock_stops_the_program_and_its_children(agent: Agent, address: str) -> None:
    process = start("lock", "-verbose", "lost", "sleep 1000 & echo $!; wait", address=address)
    session = until(lambda: get_session(agent, "lost/.lock"), "the lock to be held")
    assert process.stdout is not None
    lines = [process.stdout.readline() for _ in range(4)]
    agent.http("PUT", f"/v1/session/destroy/{session}")
    out, err = process.communicate(timeout=TIMEOUT_SECONDS)
    assert process.returncode == 1
    assert err == "Error running handler: signal: terminated\n"
    output_lines = out.splitlines()
    assert (output_lines[0], output_lines[2:]) == ("Lock lost, killing child", ["Child terminated", "Cleanup succeeded"])
    until(lambda: not Path(f"/proc/{lines[3].strip()}").exists(), "the grandchild to end")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupt_stops_the_program_and_releases_the_lock(number: signal.Signals, agent: Agent, address: str) -> None:
    process = start("lock", "-verbose", "stop", "echo started; sleep 1000", address=address)
    assert process.stdout is not None
    while process.stdout.readline() != "started\n":
        assert process.poll() is None
    process.send_signal(number)
    out, err = process.communicate(timeout=TIMEOUT_SECONDS)
    assert (process.returncode, err) == (0, "Error running handler: signal: terminated\n")
    assert out.splitlines()[0] == "Shutdown triggered, killing child"
    assert is_clean(agent, "stop")


def test_interrupt_while_waiting_removes_the_session(agent: Agent, address: str, tmp_path: Path) -> None:
    with hold_lock(agent, address, "wait", tmp_path):
        waiting = start("lock", "wait", "echo never", address=address)
        until(lambda: len(agent.http("GET", "/v1/session/list")) == 2, "the other command to wait")
        waiting.send_signal(signal.SIGINT)
        assert waiting.communicate(timeout=TIMEOUT_SECONDS) == ("", "Shutdown triggered or timeout during lock acquisition\n")
        assert waiting.returncode == 1
        assert len(agent.http("GET", "/v1/session/list")) == 1
    assert is_clean(agent, "wait")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupt_during_session_creation_destroys_the_session(number: signal.Signals, fake_agent: FakeAgent) -> None:
    create, destroy = "PUT /v1/session/create", "PUT /v1/session/destroy/s1"
    for line, response in ((create, {"ID": "s1"}), (destroy, True)):
        fake_agent.set_response(line, response)
    fake_agent.blocked_requests[create] = threading.Event()
    process = start("lock", "p", "true", address=fake_agent.address)
    until(lambda: create in fake_agent.request_lines, "the request for the session")
    process.send_signal(number)
    fake_agent.blocked_requests[create].set()
    assert process.communicate(timeout=TIMEOUT_SECONDS) == ("", "Shutdown triggered or timeout during lock acquisition\n")
    assert process.returncode == 1
    assert fake_agent.request_lines[-1] == destroy


def test_second_interrupt_exits_immediately(fake_agent: FakeAgent) -> None:
    create = "PUT /v1/session/create"
    fake_agent.blocked_requests[create] = threading.Event()
    process = start("lock", "p", "true", address=fake_agent.address)
    until(lambda: create in fake_agent.request_lines, "the request for the session")
    process.send_signal(signal.SIGINT)
    process.send_signal(signal.SIGTERM)
    assert process.communicate(timeout=TIMEOUT_SECONDS) == ("", "Shutdown triggered or timeout during lock acquisition\n")
    assert process.returncode == 1
    fake_agent.blocked_requests[create].set()


def test_lock_refuses_an_existing_ordinary_key(agent: Agent, address: str) -> None:
    agent.put("taken/.lock", b"data")
    result = run("lock", "taken", "true", address=address)
    assert result == (1, "", "Lock acquisition failed: Existing key does not match lock use\n")
    assert agent.get("taken/.lock") == b"data"
    agent.http("DELETE", "/v1/kv/taken?recurse")


def test_semaphore_admits_as_many_holders_as_its_limit(agent: Agent, address: str, tmp_path: Path) -> None:
    other = tmp_path / "other"
    other.mkdir()
    with hold_lock(agent, address, "sem", tmp_path, "-n=2"), hold_lock(agent, address, "sem", other, "-n=2"):
        pairs = {pair["Key"]: pair for pair in list_pairs(agent, "sem")}
        assert len(pairs) == 3
        assert all(pair["Flags"] == 0xE0F69A2BAA414DE0 for pair in pairs.values())
        value = json.loads(agent.get("sem/.lock") or b"")
        assert value == {"Limit": 2, "Holders": {key.split("/")[1]: True for key in pairs if key != "sem/.lock"}}
        full = run("lock", "-n=2", "-timeout=300ms", "sem", "true", address=address)
        assert full == (1, "", "Shutdown triggered or timeout during lock acquisition\n")
        conflict = run("lock", "-n=3", "sem", "true", address=address)
        assert conflict == (1, "", "Lock acquisition failed: semaphore limit conflict (lock: 2, local: 3)\n")
        third = start("lock", "-verbose", "-n=2", "sem", "echo in", address=address)
        (tmp_path / "sem.go").touch()
        out, err = third.communicate(timeout=TIMEOUT_SECONDS)
        assert (third.returncode, err) == (0, "")
        assert out.splitlines() == [
            "Setting up semaphore (limit 2) at prefix: sem",
            "Attempting lock acquisition",
            "Starting handler",
            "in",
            "Child terminated, releasing lock",
            "Cleanup aborted, lock in use",
        ]
    assert is_clean(agent, "sem")


@pytest.mark.long
def test_semaphore_replaces_a_failed_holder_after_the_lock_delay(agent: Agent, address: str) -> None:
    for number in range(2):
        process = start("lock", "-n=2", "dead", f"echo {number}; sleep 1000", address=address)
        assert process.stdout is not None
        assert process.stdout.readline() == f"{number}\n"
        process.kill()
        process.stdout.close()
        process.wait()
    waiting = start("lock", "-n=2", "dead", "echo in", address=address)
    until(lambda: len(agent.http("GET", "/v1/session/list")) == 3, "the third command to wait")
    [dead, *_] = json.loads(agent.get("dead/.lock") or b"")["Holders"]
    destroyed_at = time.monotonic()
    agent.http("PUT", f"/v1/session/destroy/{dead}")
    assert waiting.communicate(timeout=TIMEOUT_SECONDS) == ("in\n", "")
    assert time.monotonic() - destroyed_at >= 15
    for session in agent.http("GET", "/v1/session/list"):
        agent.http("PUT", f"/v1/session/destroy/{session['ID']}")
    agent.http("DELETE", "/v1/kv/dead?recurse")


@pytest.mark.long
def test_waiting_commands_outlast_their_agent_and_their_sessions(tmp_path: Path) -> None:
    """The agent in development mode returns without its data, so the locks are free and the sessions are gone."""
    with run_agent(tmp_path, "restarted", "-dev") as agent, contextlib.ExitStack() as stack:
        holders = [agent.http("PUT", "/v1/session/create")["ID"] for _ in range(2)]
        agent.http("PUT", f"/v1/kv/one/.lock?acquire={holders[0]}&flags={LOCK_FLAGS}")
        agent.http("PUT", f"/v1/kv/two/.lock?flags={SEMAPHORE_FLAGS}", {"Limit": 2, "Holders": dict.fromkeys(holders, True)})
        for holder in holders:
            agent.http("PUT", f"/v1/kv/two/{holder}?acquire={holder}&flags={SEMAPHORE_FLAGS}")
        address = f"{agent.address}:{HTTP_PORT}"
        waiting = [start("lock", *arguments, "echo in", address=address) for arguments in (["one"], ["-n=2", "two"])]
        for process in waiting:
            stack.callback(process.kill)
        until(lambda: len(agent.http("GET", "/v1/session/list")) == len(list_pairs(agent, "two")) == 4, "both commands to wait")
        lost_at = time.monotonic()
        agent.kill()
        agent.start()
        for process in waiting:
            out, err = process.communicate(timeout=TIMEOUT_SECONDS + LOCK_DELAY_SECONDS)
            assert (process.returncode, out) == (0, "in\n"), err
            assert time.monotonic() > lost_at + LOCK_DELAY_SECONDS, "the program of a former holder may still run"
            assert err.startswith("Still waiting for the lock after an error: ")
        assert is_clean(agent, "one")


@pytest.mark.parametrize(("status", "attempts"), [(500, 2), (403, 1)])
def test_waiting_ends_with_the_timeout_or_a_refusal(fake_agent: FakeAgent, status: int, attempts: int) -> None:
    fake_agent.set_response("PUT /v1/session/create", {"ID": "s1"})
    fake_agent.set_response("PUT /v1/session/renew/s1", [])
    fake_agent.set_response("PUT /v1/session/destroy/s1", True)
    line = f"PUT /v1/kv/p/s1?acquire=s1&flags={SEMAPHORE_FLAGS}"
    fake_agent.set_response(line, b"reason", status)
    code, _, err = run("lock", "-n=2", "-timeout=1s", "p", "true", address=fake_agent.address)
    assert (code, err.splitlines()[-1]) == (1, f"Lock acquisition failed: Unexpected response code: {status} (reason)")
    assert [fake_agent.request_lines.count(each) for each in (line, "PUT /v1/session/create")] == [attempts, 1]


def test_lock_is_lost_after_the_configured_retries(fake_agent: FakeAgent) -> None:
    pair = {"Key": "p/.lock", "Flags": 0x2DDCCBC058A50C18, "Value": None, "Session": "s1", "ModifyIndex": 7, "LockIndex": 1}
    for line, response in (
        ("PUT /v1/session/create", {"ID": "s1"}),
        ("GET /v1/kv/p/.lock?wait=15000ms", [pair]),
        ("PUT /v1/kv/p/.lock?flags=3304740253564472344&release=s1", True),
        ("PUT /v1/session/destroy/s1", True),
        ("GET /v1/kv/p/.lock", [{**pair, "Session": ""}]),
        ("DELETE /v1/kv/p/.lock?cas=7", True),
    ):
        fake_agent.set_response(line, response)
    fake_agent.set_response("GET /v1/kv/p/.lock?consistent=", b"rpc error", 500)
    result = run("lock", "-monitor-retry=1", "p", "sleep 1000", address=fake_agent.address)
    assert result == (1, "", "Error running handler: signal: terminated\n")
    assert fake_agent.request_lines.count("GET /v1/kv/p/.lock?consistent=") == 2


STUBBORN = "(trap '' TERM; setsid sleep 1000 & echo $! $PPID; exec sleep 1000) & wait"
"""Program that ends on SIGTERM, and leaves a child and a grandchild in a new session that both ignore it."""


def test_program_ends_within_the_lock_delay_whatever_fails(agent: Agent, address: str) -> None:
    """The cases run at the same time, because each takes most of the lock-delay."""
    assert agent.process is not None
    holders: dict[str, tuple[subprocess.Popen[str], Path]] = {}
    cases = {"agent": (), "semaphore": ("-n=2",), "suspended": (), "killed": (), "stdin": ("-pass-stdin",), "guard": ()}
    try:
        for name, flags in cases.items():
            process = start("lock", "-monitor-retry=100", *flags, f"fails/{name}", STUBBORN, address=address)
            assert process.stdout is not None
            grandchild, guard = process.stdout.readline().split()
            holders[name] = process, Path(f"/proc/{grandchild}")
        os.kill(int(guard), signal.SIGKILL)
        holders["suspended"][0].send_signal(signal.SIGSTOP)
        holders["killed"][0].kill()
        holders["stdin"][0].kill()
        agent.process.send_signal(signal.SIGSTOP)
        failed_at = time.monotonic()
        until(lambda: not any(path.exists() for _, path in holders.values()), "all programs to end")
        assert time.monotonic() - failed_at < 15
    finally:
        agent.process.send_signal(signal.SIGCONT)
        for process, _ in holders.values():
            process.send_signal(signal.SIGCONT)
    for name, (process, _) in holders.items():
        err = process.communicate(timeout=TIMEOUT_SECONDS)[1]
        if name in ("agent", "semaphore", "suspended"):
            assert (process.returncode, err.splitlines()[0]) == (1, "Lock lost: the servers have not confirmed it for 10s")
    for session in agent.http("GET", "/v1/session/list"):
        agent.http("PUT", f"/v1/session/destroy/{session['ID']}")
    agent.http("DELETE", "/v1/kv/fails?recurse")


@needs("consul")
@pytest.mark.parametrize("flags", [(), ("-n=1",)], ids=["lock", "explicit"])
def test_lock_excludes_consuls_lock_command(flags: tuple[str, ...], agent: Agent, address: str, tmp_path: Path) -> None:
    consul = find("consul")
    assert consul is not None

    def theirs(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [consul, "lock", *flags, *arguments]
        env = environment(address)
        return subprocess.run(command, capture_output=True, text=True, env=env, timeout=TIMEOUT_SECONDS, check=False)

    with hold_lock(agent, address, "both", tmp_path, *flags):
        refused = theirs("-timeout=300ms", "both", "echo in")
        assert (refused.returncode, refused.stdout) == (1, "")
    assert theirs("both", "echo in").stdout == "in\n"
    ours = f"{' '.join(PROGRAM)} lock -timeout=300ms both true; echo $?"
    assert theirs("both", ours).stdout == "1\n"
