"""Tests of `watch -output` and `-wait`. The scenario of the guide on load balancers runs them with nginx."""

import base64
import contextlib
import json
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.framework.agents import HTTP_PORT, Agent, Cluster, run_agent, running
from tests.framework.command_line import PROGRAM, TIMEOUT_SECONDS, environment, run_in_process
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("child processes")

ROOT = "root-secret"
TOKEN = "5ec2e700-0000-4000-8000-000000000001"
KEYS = ("-type=keyprefix", "-prefix=app/")
NO_AGENT = "unix:///nonexistent/agent.sock"


def read(path: Path) -> str:
    with contextlib.suppress(FileNotFoundError):
        return path.read_text()
    return ""


class Watch:
    """Watch that writes the file `out` in its working directory."""

    def __init__(self, directory: Path, address: str, *arguments: str) -> None:
        self.directory = directory
        with (directory / "log").open("w") as log:
            command = [*PROGRAM, "watch", "-output=out", "-wait=0", *arguments]
            self.process = subprocess.Popen(command, cwd=directory, env=environment(address), stderr=log)

    @property
    def values(self) -> list[str] | None:
        """Values of the keys in the file, or None without a file."""
        text = read(self.directory / "out")
        return [base64.b64decode(pair["Value"]).decode() for pair in json.loads(text) or ()] if text else None

    def wait_for_values(self, *values: str) -> None:
        until(lambda: self.values == list(values), f"the values {values}")

    def wait_for(self, name: str, text: str, count: int = 1) -> None:
        until(lambda: read(self.directory / name).count(text) >= count, f"{text!r} in {name}")

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        self.process.send_signal(number)
        return self.process.wait(TIMEOUT_SECONDS)


type Start = Callable[..., Watch]


@pytest.fixture
def start_watch(tmp_path: Path) -> Iterator[Start]:
    with contextlib.ExitStack() as stack:

        def start(address: str, *arguments: str) -> Watch:
            watch = Watch(tmp_path, address, *arguments)
            stack.callback(watch.stop)
            return watch

        yield start


def read_report(agent: Agent) -> tuple[str, str]:
    checks = agent.http("GET", f"/v1/health/checks/watch-out?token={ROOT}")
    return next(((check["Status"], check["Output"]) for check in checks), ("", ""))


def wait_for_report(agent: Agent, status: str, text: str) -> None:
    until(lambda: (report := read_report(agent))[0] == status and text in report[1], f"a {status} report with {text!r}")


def test_failures_keep_the_old_file_and_are_retried(agent: Agent, address: str, start_watch: Start, tmp_path: Path) -> None:
    agent.put("app/a", b"1")
    flags = ("-report", "-check=test ! -e bad-check && test -s out", "-then=test ! -e bad-then && echo done >>then")
    watch = start_watch(address, *KEYS, *flags, "cat && test ! -e bad-handler")
    watch.wait_for("then", "done")
    wait_for_report(agent, "passing", f"{tmp_path}/out is up to date")
    previous = "1"
    for count, (step, name) in enumerate([("handler", "the handler"), ("check", "-check"), ("then", "-then")], 2):
        (tmp_path / f"bad-{step}").touch()
        agent.put("app/a", step.encode())
        wait_for_report(agent, "critical", f"{name} ended with exit status 1")
        watch.wait_for_values(step if step == "then" else previous)
        (tmp_path / f"bad-{step}").unlink()
        watch.wait_for("then", "done", count)
        wait_for_report(agent, "passing", "up to date")
        assert (watch.values, read(tmp_path / "then").count("done")) == ([step], count)
        previous = step
    assert [check["ServiceName"] for check in agent.http("GET", "/v1/agent/checks").values()] == ["watch-out"]
    assert watch.stop() == 0


@pytest.mark.long
def test_edited_or_deleted_file_is_reported(start_watch: Start, tmp_path: Path) -> None:
    """Writes to the key wake the watch, but its handler is due only in an hour."""
    out = tmp_path / "out"
    with run_agent(tmp_path, "server", "-dev") as server:
        start_watch(f"{server.address}:{HTTP_PORT}", *KEYS, "-report", "-wait=1h", "-check=echo formatted >out", "echo new")
        wait_for_report(server, "passing", "up to date")
        for change, status, text in [
            (lambda: out.write_text("edited"), "critical", "changed or deleted"),
            (lambda: out.write_text("formatted\n"), "passing", "up to date"),
            (out.unlink, "critical", "changed or deleted"),
        ]:
            change()
            server.put("app/a", os.urandom(4))
            wait_for_report(server, status, text)
    assert not out.exists()


@pytest.mark.parametrize(("step", "expected"), [("check", "old"), ("then", "new")])
def test_restart_mends_a_kill_without_an_agent(
    step: str, expected: str, address: str, start_watch: Start, tmp_path: Path
) -> None:
    (tmp_path / "out").write_text("old")
    watch = start_watch(address, *KEYS, f"-{step}=kill -9 $PPID", "printf new")
    assert (watch.process.wait(TIMEOUT_SECONDS), read(tmp_path / "out")) == (-signal.SIGKILL, "new")
    start_watch(NO_AGENT, *KEYS, "-then=cat out >then", "printf new").wait_for("then", expected)


def test_interrupt_during_the_check_restores_the_file(address: str, start_watch: Start, tmp_path: Path) -> None:
    (tmp_path / "out").write_text("old")
    watch = start_watch(address, *KEYS, "-check=echo started >check; exec sleep 1000", "echo new")
    watch.wait_for("check", "started")
    assert (watch.stop(), read(tmp_path / "out")) == (0, "old")


@pytest.mark.parametrize(
    "arguments",
    [("echo new; sleep 1000 &",), ("-check=trap '' TERM; sleep 1000", "echo new"), ("-then=sleep 1000", "echo new")],
    ids=["handler", "check", "then"],
)
def test_hanging_command_is_killed(arguments: tuple[str, ...], address: str, start_watch: Start) -> None:
    start_watch(address, *KEYS, "-timeout=200ms", *arguments).wait_for("log", "was killed after 200ms")


def test_burst_runs_the_handler_once(agent: Agent, address: str, tmp_path: Path) -> None:
    """The burst only ends at its maximum, so a slow machine may split it, but never into one run for each change."""
    agent.put("burst", b"0")
    command = [*PROGRAM, "watch", "-type=key", "-key=burst", "-wait=1s:1s", "cat >>runs"]
    with subprocess.Popen(command, cwd=tmp_path, env=environment(address)) as process:
        try:
            until(lambda: read(tmp_path / "runs"), "the first result")
            for value in (*range(20), "end"):
                agent.put("burst", str(value).encode())
            until(lambda: "ZW5k" in read(tmp_path / "runs"), "the last result")
        finally:
            process.terminate()
    assert len(read(tmp_path / "runs").splitlines()) < 10


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (("-output=pipe", "cat"), "regular file"),
        (("-output=.", "cat"), "regular file"),
        (("-output=new/", "cat"), "regular file"),
        (("-output=loop", "cat"), "regular file"),
        (("-output=none/out", "cat"), "existing directory"),
        (("-output=", "cat"), "-output"),
        (("-output=out",), "-output"),
        (("-check=true", "cat"), "-output"),
        (("-report", "cat"), "-output"),
        (("-output=out", "-check=", "cat"), "-check"),
        (("-output=out", "-timeout=0s", "cat"), "-timeout"),
        *(((f"-wait={wait}", "cat"), "MIN:MAX") for wait in ("5", "2s:1s", "-1s", "1s:", "1s:2s:3s")),
    ],
)
def test_invalid_arguments_change_nothing(arguments: tuple[str, ...], error: str, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "loop").symlink_to("loop")
    code, _, err = run_in_process("watch", *KEYS, *arguments, address=NO_AGENT, directory=tmp_path)
    assert (code, sorted(os.listdir(tmp_path))) == (1, ["loop", "pipe"])
    assert error in err


@pytest.mark.long
def test_acls_never_remove_keys_from_the_file(start_watch: Start, tmp_path: Path) -> None:
    acl = f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ master = "{ROOT}" agent = "{ROOT}" }} }}'
    with running(Cluster(tmp_path, 1, clients=1, flags=[acl])) as cluster:
        [agent] = cluster.clients

        def send(method: str, path: str, body: object = None) -> dict[str, str]:
            return agent.http(method, f"/v1/{path}?token={ROOT}", body)

        def grant(keys: str) -> None:
            rules = "".join(f'key "app/{key}" {{ policy = "read" }}\n' for key in keys)
            send("PUT", f"acl/policy/{policy}", {"Name": "watch", "Rules": rules + 'service "watch-out" { policy = "write" }'})

        policy = send("PUT", "acl/policy", {"Name": "watch"})["ID"]
        token = send("PUT", "acl/token", {"SecretID": TOKEN, "Policies": [{"ID": policy}]})["AccessorID"]
        for key in "abc":
            send("PUT", f"kv/app/{key}", key.encode())
        grant("ab")
        watch = start_watch(f"{agent.address}:{HTTP_PORT}", *KEYS, f"-token={TOKEN}", "-report", "cat")
        watch.wait_for_values("a", "b")
        for keys in ("a", ""):
            grant(keys)
            wait_for_report(agent, "critical", "filtered by ACLs")
            assert watch.values == ["a", "b"]
            grant("ab")
            wait_for_report(agent, "passing", "up to date")
        send("DELETE", "kv/app/b")
        watch.wait_for_values("a")
        send("DELETE", "kv/app/a")
        watch.wait_for_values()
        send("PUT", "kv/app/a", b"again")
        watch.wait_for_values("again")
        send("DELETE", f"acl/token/{token}")
        watch.wait_for("log", "errored: Unexpected response code: 403")
        assert watch.values == ["again"]


@pytest.mark.long
def test_server_that_has_lost_its_data_never_empties_the_file(start_watch: Start, tmp_path: Path) -> None:
    with run_agent(tmp_path, "server", "-dev") as server:
        address = f"{server.address}:{HTTP_PORT}"
        for value in range(50):
            server.put("app/a", str(value).encode())
        watch = start_watch(address, *KEYS, "-report", "cat")
        watch.wait_for_values("49")
        server.kill()
        server.start().ready()
        wait_for_report(server, "critical", "lost their data")
        watch.stop()
        for _ in range(100):
            server.put("other", os.urandom(4))
        watch = start_watch(address, *KEYS, "cat")
        watch.wait_for("log", "lost their data")
        assert watch.values == ["49"]
        server.put("app/a", b"restored")
        watch.wait_for_values("restored")
        server.http("DELETE", "/v1/kv/app/a")
        watch.wait_for_values()


def test_instance_without_a_port_has_port_zero(agent: Agent, address: str) -> None:
    """Source: `consul watch` 1.16.4."""
    agent.http("PUT", "/v1/catalog/register", {"Node": "other", "Address": "127.0.0.9", "Service": {"Service": "portless"}})
    [instance] = json.loads(run_in_process("watch", "-type=service", "-service=portless", address=address).out)
    assert instance["Service"]["Port"] == 0
