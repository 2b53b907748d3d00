"""The virtual back end itself: what other tests rely on without checking it."""

import asyncio
import logging
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import urllib.request
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import Any, cast

import pytest

from discovery.tasks import runtime
from tests.framework.agents import Agent, Cluster, background, run_agent, running, time_of_day
from tests.framework.certificates import Ca
from tests.framework.command_line import run
from tests.framework.instruments import count_descriptors
from tests.framework.waiting import until

from .agents import run_virtual_agents
from .event_loop import START_SECONDS, START_TIME, in_virtual_time


def record_history(directory: Path, *seeds: int) -> list[dict[str, list[str]]]:
    """Run `eventful_history.py` in one new process. Return the lines of each log for each seed."""
    history = Path(__file__).with_name("eventful_history.py")
    command = [
        sys.executable,
        "-m",
        "pytest",
        str(history),
        "-m",
        "not long",
        "-p",
        "no:cacheprovider",
        f"--basetemp={directory}",
    ]
    environment = os.environ | {"CLUSTER_SEEDS": ",".join(map(str, seeds)), "CLUSTER_START_TIME": str(START_TIME)}
    run = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert run.returncode == 0, run.stdout + run.stderr
    # The kernel chooses the ports of outgoing connections, and OpenSSL the key of the CA.
    foreign = re.compile(rf"{re.escape(str(directory))}|:\d{{5}}\b| root=\S+")
    directories = [directory / f"test_history_seed{seed}_0" for seed in seeds]
    return [{log.name: foreign.sub("", log.read_text()).splitlines() for log in each.glob("*.log")} for each in directories]


@pytest.mark.long
def test_seed_repeats_the_logs_alone_in_a_new_process(tmp_path: Path) -> None:
    other, after_other = record_history(tmp_path / "full", 2, 1)
    (alone,) = record_history(tmp_path / "alone", 1)
    assert len(alone) == 6
    for name, lines in alone.items():
        assert lines == after_other[name], name
    assert alone["state.log"] != other["state.log"]
    # The beginning of a line is its time.
    assert [line[:24] for line in alone["s1.log"]] != [line[:24] for line in other["s1.log"]]


@in_virtual_time
async def test_clock_waits_while_the_kernel_repeats_a_connection_attempt() -> None:
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as first:
        # Without `bind`, the kernel may choose a port that another connection also has, and reject it to the second socket.
        first.bind(("127.0.0.1", 0))
        first.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        first.connect(listener.getsockname())
        source, target = first.getsockname(), first.getpeername()
        # The side that closes first remembers the pair of ports.
        listener.accept()[0].close()
    with socket.socket() as second:
        second.setblocking(False)
        second.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        second.bind(source)
        with pytest.raises(ConnectionRefusedError):
            await asyncio.wait_for(loop.sock_connect(second, target), 1)
    assert loop.time() == START_SECONDS


def test_token_expires_in_virtual_time(tmp_path: Path) -> None:
    acl = '-hcl=acl { enabled = true tokens { initial_management = "root" default = "root" } }'
    with run_virtual_agents(0) as back_end, run_agent(tmp_path, "a", "-dev", acl) as agent:
        token = agent.http("PUT", "/v1/acl/token", {"ExpirationTTL": "1m"})
        assert datetime.fromisoformat(token["ExpirationTime"]).timestamp() == pytest.approx(time_of_day() + 60, abs=0.1)
        for seconds, status in ((59, 200), (2, 403)):
            back_end.sleep(seconds)
            assert agent.status_of("GET", f"/v1/acl/token/{token['AccessorID']}")[0] == status


def test_each_agent_has_its_own_log_and_level(tmp_path: Path) -> None:
    with (
        run_virtual_agents(0),
        run_agent(tmp_path, "loud", "-server", "-bootstrap", "-log-level=info") as loud,
        run_agent(tmp_path, "quiet", "-server", "-bootstrap", "-log-level=warn") as quiet,
    ):
        assert [agent.log().count("leadership acquired") for agent in (loud, quiet)] == [1, 0]
        assert [agent.log().count("bootstrap = true") for agent in (loud, quiet)] == [1, 1]


def test_killed_leader_hands_nothing_over_and_logs_nothing(tmp_path: Path) -> None:
    with run_virtual_agents(0) as back_end, running(Cluster(tmp_path, 3)) as cluster:
        leader, followers = cluster.leader(), cluster.followers()
        log, killed_at = leader.log(), back_end.now()
        leader.kill()
        with pytest.raises(OSError, match="refused"):
            leader.leader()
        until(lambda: "member failed: pool=LAN" in followers[0].log(), "gossip to notice the failure")
        assert back_end.now() > killed_at + 1
        assert "transfer" not in "".join(follower.log() for follower in followers)
        assert leader.log() == log


def test_killed_agent_changes_no_file(tmp_path: Path) -> None:
    with run_virtual_agents(0), run_agent(tmp_path, "a", "-server", "-bootstrap") as agent:
        agent.put("key", b"1")
        before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
        agent.kill()
        assert {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()} == before
        assert agent.start().ready().get("key") == b"1"


def test_paused_agent_handles_requests_and_signals_after_it_continues(tmp_path: Path) -> None:
    with run_virtual_agents(0) as back_end, run_agent(tmp_path, "a", "-dev") as agent, background() as pool:
        agent.signal(signal.SIGSTOP)
        log, write = agent.log(), pool.submit(agent.put, "key", b"1")
        agent.signal(signal.SIGHUP)
        back_end.sleep(10)
        assert (write.done(), agent.log()) == (False, log)
        agent.signal(signal.SIGCONT)
        assert write.result()
        until(lambda: "reload" in agent.log().removeprefix(log).lower(), "the reload")


def test_failing_test_prints_its_seed_and_a_command(tmp_path: Path) -> None:
    (tmp_path / "test_a.py").write_text("import pytest\n@pytest.mark.parametrize('back_end', [7])\ndef test_b(back_end): 1 / 0")
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "test_a.py"]
    variables = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": os.pathsep.join(sys.path)}
    variables["CLUSTER_START_TIME"] = str(START_TIME)
    output = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False).stdout
    assert "Repeat the test: CLUSTER_SEEDS=7 scripts/test 'test_a.py::test_b[7]'" in output
    assert f"CLUSTER_START_TIME={START_TIME}" in output


def test_time_limit_of_pytest_ends_the_test_although_it_interrupts_an_agent(tmp_path: Path) -> None:
    with run_virtual_agents(0) as back_end, back_end.isolate_test(), run_agent(tmp_path, "a", "-dev"):
        back_end.processes[0].loop.call_soon(signal.raise_signal, signal.SIGALRM)
        with pytest.raises(pytest.fail.Exception, match="Timeout"):
            back_end.sleep(10)


def test_request_times_out_in_virtual_time(tmp_path: Path) -> None:
    with run_virtual_agents(0) as back_end, run_agent(tmp_path, "a", "-dev") as agent:
        started = back_end.now()
        with pytest.raises(TimeoutError):
            agent.http("GET", "/v1/kv/a?index=1000", timeout=20)
        assert back_end.now() - started == pytest.approx(20, abs=0.01)


def test_small_writes_do_not_wait_for_a_delayed_acknowledgement() -> None:
    with (
        run_virtual_agents(0) as back_end,
        socket.create_server(("127.0.0.1", 0)) as listener,
        back_end.connect(listener.getsockname()) as client,
        listener.accept()[0] as server,
    ):
        # The kernel delays acknowledgements only after the first exchanges.
        for sender, receiver in 20 * [(client, server), (server, client)]:
            sender.sendall(b"head")
            sender.sendall(b"body")
            assert receiver.recv(100) == b"headbody"


def test_agents_use_tls_between_each_other(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    certificate, key = ca.issue("rpc", "server.dc1.consul")
    files = f'ca_file = "{ca.file}" cert_file = "{certificate}" key_file = "{key}"'
    checks = "verify_incoming = true verify_outgoing = true verify_server_hostname = true"
    flags = [f"-hcl=tls {{ internal_rpc {{ {files} {checks} }} }}"]
    with run_virtual_agents(0), running(Cluster(tmp_path, 3, clients=1, flags=flags)) as cluster:
        cluster.leader().kill()
        cluster.leader()
        until(lambda: cluster.clients[0].put("key", b"1"), "a write through the client")


def test_https_works_with_a_client_certificate(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    certificate, key = ca.issue("https", "server.dc1.consul")
    files = f'ca_file = "{ca.file}" cert_file = "{certificate}" key_file = "{key}" verify_incoming = true'
    context = ca.create_context()
    context.check_hostname = False
    with (
        run_virtual_agents(0),
        run_agent(tmp_path, "a", "-dev", f"-hcl=ports {{ https = 8501 }} tls {{ https {{ {files} }} }}") as agent,
    ):
        url, value = f"https://{agent.address}:8501/v1/kv/a?raw", os.urandom(500_000)
        with pytest.raises(OSError, match=r"(?i)certificate|closed|reset|EOF|pipe"):
            urllib.request.urlopen(url, context=context)
        context.load_cert_chain(certificate, key)
        urllib.request.urlopen(urllib.request.Request(url, value, method="PUT"), context=context).close()
        with urllib.request.urlopen(url, context=context) as response:
            assert response.read() == value
        with pytest.raises(TimeoutError):
            urllib.request.urlopen(f"{url}&index=1000", context=context, timeout=20)


def test_background_requests_wait_while_the_test_continues(tmp_path: Path) -> None:
    with run_virtual_agents(0), run_agent(tmp_path, "a", "-dev") as agent, background(2) as pool:
        agent.put("a", b"old")
        index = agent.exchange("GET", "/v1/kv/a")[1]["X-Consul-Index"]
        waiting = pool.submit(agent.get, "a", f"&index={index}")
        impatient = pool.submit(agent.http, "GET", f"/v1/kv/a?index={index}", timeout=3)
        queued = pool.submit(agent.get, "a")
        with pytest.raises(TimeoutError):
            queued.result(2)
        assert isinstance(impatient.exception(), TimeoutError)
        assert (queued.result(), waiting.done()) == (b"old", False)
        agent.put("a", b"new")
        assert waiting.result() == b"new"


def test_commands_have_input_output_and_exit_status(tmp_path: Path) -> None:
    with run_virtual_agents(0), run_agent(tmp_path, "a", "-dev", "-log-level=debug") as agent:
        address = f"{agent.address}:8500"
        assert run("kv", "put", "a", "-", address=address, stdin="text").code == 0
        assert run("kv", "get", "a", address=address) == (0, "text\n", "")
        assert run("kv", "get", "b", address=address) == (1, "", "Error! No key exists at: b\n")


def read_globals() -> list[object]:
    functions = [socket.create_connection, threading.excepthook]
    return [*functions, *logging.root.handlers, logging.root.level, sys.stdout, sys.stderr, runtime.current()]


def test_forgotten_agent_is_an_error_and_leaves_nothing_behind(tmp_path: Path) -> None:
    before, descriptors = read_globals(), count_descriptors()
    with pytest.raises(AssertionError, match="agents still run"), run_virtual_agents(0):
        Agent(tmp_path, "a", "-server", "-bootstrap").start().ready()
    assert read_globals() == before
    assert count_descriptors() <= descriptors


def test_garbage_of_an_earlier_test_stays_out_of_the_log_of_an_agent(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    with closing(asyncio.new_event_loop()) as earlier:
        garbage = [earlier.create_future()]
    garbage[0].set_exception(ValueError("left behind"))
    with run_virtual_agents(0), run_agent(tmp_path, "a", "-dev") as agent:
        cast(Any, agent.process).loop.call_soon(garbage.clear)
        until(lambda: agent.http("GET", "/v1/agent/self") and not garbage, "the agent's turn")
        assert "left behind" not in agent.log()
    assert "left behind" in capfd.readouterr().err
