"""After startup, neither the event loop nor the shared thread pool touches a file or looks up a name.

The tests trace the system calls of real agents, so they also see what SQLite, OpenSSL and the C library do. A name or user lookup
shows up as an access to `/etc/hosts`, `/etc/resolv.conf` or `/etc/passwd`.
"""

import re
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import discovery
from discovery.local.persist import file_name
from tests.framework.agents import Agent, Cluster, running
from tests.framework.certificates import Ca
from tests.framework.features.ranges import RangeCluster, list_range_processes
from tests.framework.waiting import until
from tests.framework.workloads.stall_observers import create_gossip_key, run_applications
from tests.unit.storage.rig import needs_strace

pytestmark = pytest.mark.processes("disks")

_DIRECTORIES = (Path(sys.prefix), Path(sys.base_prefix), Path(discovery.__file__).parents[1])
_INSTALLATION = "|".join(re.escape(str(each)) for path in _DIRECTORIES for each in (path, path.resolve()))
EXCEPTIONS = {
    r"/proc/|/sys/|/dev/null|/memfd:": "The kernel answers from memory.",
    _INSTALLATION: "Python imports some modules on first use. No command can run while the disk with its own code hangs.",
    r"/etc/ld\.so\.cache|(/usr)?/lib.*\.so": "Such an import may load a shared library.",
    r"/etc/localtime|/usr/share/zoneinfo/": "The C library checks the time zone when it formats a time.",
}
"""Reason by pattern for the start of a path."""

_PROGRAM = """
import asyncio, concurrent.futures.thread as pool, pathlib, runpy, signal, socket

def work(*args, original=pool._worker):
    pathlib.Path("/proc/thread-self/comm").write_text("shared-pool")
    original(*args)

def block(*_):
    socket.getaddrinfo("localhost", 80)
    call = asyncio.get_running_loop().run_in_executor(None, pathlib.Path("/planted").exists)
    call.add_done_callback(lambda _: print("planted", flush=True))

pool._worker = work
signal.signal(signal.SIGURG, block)
runpy.run_module("discovery", run_name="__main__")
"""
"""Agent that names the threads of the shared pool, and makes two blocking calls when it gets SIGURG."""


@contextmanager
def trace_blocking_calls(agent: Agent, child_pid: int = 0) -> Iterator[list[str]]:
    """Yield a list that has the first forbidden system call of the agent or its child for each path after the context ends."""
    assert agent.process is not None
    pid = child_pid or agent.process.pid
    output = agent.log_file.with_suffix(f".{pid}.trace")
    output.unlink(missing_ok=True)
    options = ["--follow-forks", "--decode-fds=path", "--string-limit=0", "--trace=%file,%desc", "--quiet=all"]
    calls: list[str] = []
    with subprocess.Popen([needs_strace(), *options, f"--output={output}", f"--attach={pid}"]) as strace:
        try:
            until(lambda: output.stat().st_size, "strace to attach")
            yield calls
        finally:
            strace.terminate()
    threads = {str(pid)} | {path.parent.name for path in Path(f"/proc/{pid}/task").glob("*/comm") if _is_shared(path)}
    by_path: dict[str, str] = {}
    for line in output.read_text().splitlines():
        for path in re.findall(r'(?:"|\d<)(/[^">]*)', line):
            if line.split()[0] in threads and not re.match("|".join(EXCEPTIONS), path):
                by_path.setdefault(path, line)
    calls += by_path.values()


def _is_shared(name_file: Path) -> bool:
    try:
        return name_file.read_text() == "shared-pool\n"
    except FileNotFoundError, ProcessLookupError:
        # Only the threads of other pools exit.
        return False


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("traced")
    ca = Ca(directory)
    certificate, key = ca.issue("agent", "server.dc1.consul")
    cluster = Cluster(directory, 1, clients=1)
    gossip_key = create_gossip_key()
    for agent in cluster.agents:
        config = directory / f"{agent.name}.hcl"
        config.write_text(f"""
            encrypt = "{gossip_key}"
            acl {{
              enabled = true
              default_policy = "deny"
              enable_token_persistence = true
              tokens {{ initial_management = "root" default = "root" }}
            }}
            tls {{
              defaults {{ ca_file = "{ca.file}" cert_file = "{certificate}" key_file = "{key}" verify_outgoing = true }}
            }}
            log_file = "{directory}/{agent.name}-file.log"
            auto_reload_config = true
            enable_script_checks = true
            ui_config {{ enabled = true }}
            connect {{ enabled = true }}
            callers {{ enabled = true }}
            telemetry {{ prometheus_retention_time = "1h" }}
            watches = [{{ type = "key" key = "watched" args = ["true"] }}]
        """)
        agent.flags += (f"-config-file={config}",)
        agent.program = [sys.executable, "-P", "-c", _PROGRAM]
    with running(cluster):
        yield cluster


def use_checks(agent: Agent) -> None:
    targets: list[dict[str, object]] = [
        {"HTTP": "http://localhost:1/"},
        {"HTTP": f"https://{agent.address}:8500/"},
        {"TCP": "localhost:1"},
        {"UDP": "localhost:1"},
        {"GRPC": "localhost:1", "GRPCUseTLS": True},
        {"H2PING": "localhost:1"},
        {"Args": ["true"]},
    ]
    for target in targets:
        check = {"Interval": "1h", **target}
        agent.http("PUT", "/v1/agent/service/register", {"Name": "checked", "Check": check})
        agent.http("PUT", "/v1/agent/check/run/service:checked")
        agent.http("PUT", "/v1/agent/service/deregister/checked")


def use_registrations(agent: Agent) -> None:
    service = {"Name": "web", "EnableTagOverride": True, "Check": {"TTL": "1h"}, "Connect": {"SidecarService": {}}}
    agent.http("PUT", "/v1/agent/service/register", service)
    agent.http("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "web", "Protocol": "http"})
    agent.http("GET", "/v1/agent/connect/ca/leaf/web")
    for path in ("check/fail/service:web", "service/maintenance/web?enable=true", "service/drain/web", "service/deregister/web"):
        agent.http("PUT", f"/v1/agent/{path}")


def operate(agent: Agent) -> None:
    assert agent.put("watched", agent.name.encode())
    agent.http("PUT", "/v1/agent/token/agent", {"Token": "root"})
    until(lambda: agent.exchange("POST", "/v1/operator/keyring", {"Key": create_gossip_key()}), "a new gossip key")
    agent.http("PUT", "/v1/event/fire/deploy")
    agent.http("PUT", "/v1/acl/policy", {"Name": agent.name, "Rules": 'node_prefix "" { policy = "read" }'})
    agent.http("PUT", "/v1/agent/reload")
    agent.status_of("PUT", "/v1/agent/join/localhost:1")
    for path in ("self", "host", "members", "metrics", "metrics?format=prometheus"):
        agent.http("GET", f"/v1/agent/{path}")
    for path in ("/ui/", "/v1/snapshot", "/v1/callers?unused", "/v1/catalog/nodes?filter=Node==c1"):
        agent.exchange("GET", path)


def test_everyday_operations_make_no_blocking_call(cluster: Cluster) -> None:
    server, client = cluster.agents
    heartbeat = client.data_dir / "checks/alive" / file_name("agent")
    with trace_blocking_calls(server) as server_calls, trace_blocking_calls(client) as client_calls:
        first_heartbeat = heartbeat.read_bytes()
        for agent, witness in ((server, client), (client, server)):
            with run_applications(agent, witness) as applications:
                applications.verify_stall()
            use_checks(agent)
            use_registrations(agent)
            operate(agent)
        until(lambda: heartbeat.read_bytes() != first_heartbeat, "the periodic tasks to run")
    assert not server_calls + client_calls, "\n".join(["server:", *server_calls[:40], "client:", *client_calls[:40]])


def test_trace_finds_planted_blocking_calls(cluster: Cluster) -> None:
    [client] = cluster.clients
    with trace_blocking_calls(client) as calls:
        client.signal(signal.SIGURG)
        until(lambda: "planted" in client.log(), "the planted calls")
    assert any("/etc/hosts" in call for call in calls)
    assert any("/planted" in call for call in calls)


def use_server_features(server: Agent) -> None:
    for number in range(4):
        assert server.put(f"large/{number}", bytes(400_000))
    for path in ("/ui/", "/v1/history/catalog", "/v1/callers?unused"):
        server.exchange("GET", path)
    assert server.status_of("PUT", "/v1/acl/bootstrap")[0] == 403
    urllib.request.urlopen(f"http://{server.address}:2379/v3/kv/put", b'{"key": "YQ=="}', timeout=30).close()


def test_snapshots_and_server_features_make_no_blocking_call(tmp_path: Path) -> None:
    (tmp_path / "index.html").touch()
    settings = f"""-hcl=
        raft_snapshot_threshold = 1
        raft_snapshot_interval = "5s"
        raft_trailing_logs = 1
        acl {{ enabled = true }}
        ui_config {{ dir = "{tmp_path}" }}
        backup {{ directory = "{tmp_path}/backups" interval = "5s" retain = 1 }}
        history {{ retention = "1h" }}
        callers {{ enabled = true }}
    """
    cluster = Cluster(tmp_path, 1, flags=[settings])
    [server] = cluster.servers
    server.flags += (f'-hcl=etcd {{ enabled = true listen_client_urls = ["http://{server.address}:2379"] }}',)
    newcomer = Agent(tmp_path, "newcomer", "-server")
    server.program = newcomer.program = [sys.executable, "-P", "-c", _PROGRAM]
    with running(cluster), ExitStack() as stack:
        stack.callback(newcomer.start().kill)
        until(lambda: newcomer.leader() == "", "the second server to start")
        traces = [stack.enter_context(trace_blocking_calls(agent)) for agent in (server, newcomer)]
        token = server.http("PUT", "/v1/acl/bootstrap")["SecretID"]
        use_server_features(server)
        archive = server.exchange("GET", f"/v1/snapshot?token={token}")[2]
        server.exchange("PUT", f"/v1/snapshot?token={token}", archive, timeout=90)
        offset = len(server.log())
        assert server.put("key", b"")
        until(
            lambda: all(text in server.log()[offset:] for text in ("snapshot taken", "backup saved")), "a snapshot and a backup"
        )
        newcomer.http("PUT", f"/v1/agent/join/{server.address}")
        until(lambda: "snapshot installed" in newcomer.log(), "the transfer of the snapshot")
    assert not any(traces), "\n".join(call for calls in traces for call in calls[:40])


@pytest.mark.long
def test_ranges_make_no_blocking_call(tmp_path: Path) -> None:
    cluster = RangeCluster(tmp_path)
    for server in cluster.servers:
        server.program = [sys.executable, "-P", "-c", _PROGRAM]
    with running(cluster):
        cluster.create("first/")
        leader = cluster.leader()
        [child] = list_range_processes(leader)
        with trace_blocking_calls(leader) as server_calls, trace_blocking_calls(leader, child.pid) as child_calls:
            cluster.create("second/")
            assert leader.put("second/key", bytes(400_000))
            leader.exchange("PUT", "/v1/snapshot", leader.exchange("GET", "/v1/snapshot")[2], timeout=90)
            cluster.delete("second/")
    assert not server_calls + child_calls, "\n".join(["server:", *server_calls[:40], "child:", *child_calls[:40]])
