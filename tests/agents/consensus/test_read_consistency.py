"""Each condition of a replica with each path of reads: a server never returns old data as if it were current.

All caches of one server get old data. The server then gets into a condition, and the leader changes the data.
"""

import asyncio
import base64
import http.client
import json
import shutil
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any, Final, cast
from unittest import mock

import pytest

from discovery.features.diagnostics.doctor.cluster import _check_health
from discovery.features.diagnostics.doctor.findings import Level
from discovery.replication.condition import Condition
from discovery.replication.replica import Replica
from tests.framework.agents import HTTP_PORT, SEEDS, Agent, BackEnd, Cluster, background, current_back_end, running
from tests.framework.command_line import run_in_process
from tests.framework.faults.unapplied_entries import failing_to_apply
from tests.framework.virtual.agents import current_links, disk_of, run_virtual_agents
from tests.framework.waiting import until

ROOT: Final = "00000000-0000-4000-8000-000000000001"
LEAKED: Final = "00000000-0000-4000-8000-000000000002"
SETTINGS: Final = f"""
    acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{ROOT}" default = "{ROOT}" }} }}
    performance {{ raft_multiplier = 1 rpc_hold_timeout = "2s" }}
    autopilot {{ cleanup_dead_servers = false }}
"""
OLD_ADDRESS, NEW_ADDRESS = "192.0.2.1", "192.0.2.2"
PAUSE_SECONDS: Final = 12
"""Time between the change and the reads. It exceeds the time in which subscriptions and etcd's watches end."""

NEW, ERROR, AGED, OLD = "new", "error", "old, with its age", "old, without its age"
PATHS: Final = ("http", "fast path", "max_stale", "default", "consistent", "dns", "client", "client ?cached", "token", "etcd")
ROWS: Final = {
    #                http   fast   max_s. def.   cons.  dns    client cached token  etcd
    "CURRENT":      (NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   NEW),
    "CANNOT_APPLY": (NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   ERROR),
    "DISK_FULL":    (NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   ERROR),
    "DISK_HANGS":   (NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   ERROR),
    "CATCHING_UP":  (NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   ERROR, ERROR),
    "STALLED":      (NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   NEW,   ERROR),
    "STARTING":     (ERROR, ERROR, ERROR, ERROR, ERROR, ERROR, ERROR, AGED,  NEW,   ERROR),
    "NEW":          (ERROR, ERROR, ERROR, ERROR, ERROR, ERROR, ERROR, AGED,  NEW,   ERROR),
    "STOPPED":      (ERROR, ERROR, ERROR, ERROR, ERROR, ERROR, ERROR, OLD,   ERROR, ERROR),
}  # fmt: skip
"""Outcome of each of `PATHS`. For a revoked token, the new outcome is its rejection.

An agent ends right after its replica has stopped, and only that ends the queries of caches. The test delays this end.
"""
WITHOUT_LEADER: Final = (ERROR, ERROR, ERROR, ERROR, ERROR, ERROR, ERROR, AGED, NEW, ERROR)
"""Outcomes at a frozen server after the loss of all others. It cannot check tokens, and etcd's API cannot state an age."""
REASONS: Final = {
    "CANNOT_APPLY": "cannot apply",
    "DISK_FULL": "disk is full",
    "DISK_HANGS": "disk hangs",
    "STALLED": "disk is full",
    "CATCHING_UP": "still applying",
}


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because real processes have no faults of links and disks."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def call_etcd(server: Agent, path: str, **fields: object) -> Any:
    request = urllib.request.Request(f"http://{server.address}:2379/v3/{path}", json.dumps(fields).encode())
    return urllib.request.urlopen(request, timeout=120)


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class Scene:
    """Three servers, one of which gets into a condition, and a client agent that reaches only that one."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._stack = stack
        self._replicas: dict[object, Replica] = {}
        start = Replica.start

        def record_and_start(replica: Replica) -> None:
            self._replicas[asyncio.get_running_loop()] = replica
            start(replica)

        stack.enter_context(mock.patch.object(Replica, "start", record_and_start))
        # etcd's client counts as one with a certificate, because a login would need the leader.
        stack.enter_context(mock.patch("discovery.features.etcd.api.gateway.connection.has_credential", return_value=True))
        cluster = Cluster(directory, 3, clients=1, flags=[f"-hcl={SETTINGS}"])
        for each in cluster.servers:
            each.flags = (*each.flags, f'-hcl=etcd {{ enabled = true listen_client_urls = ["http://{each.address}:2379"] }}')
        stack.enter_context(running(cluster))
        self.leader, (self.server, self.other), (self.client,) = cluster.leader(), cluster.followers(), cluster.clients
        current_links().cut([self.client], [self.leader, self.other])
        self.leader.http("PUT", "/v1/acl/token", {"SecretID": LEAKED, "Policies": [{"Name": "global-management"}]})
        self.write(OLD_ADDRESS)
        until(lambda: set(self.read_all().values()) == {OLD}, "the old data on all paths")
        self.read_all()

    @property
    def replica(self) -> Replica:
        return self._find_replica(self.server)

    def _find_replica(self, server: Agent) -> Replica:
        return self._replicas[cast(Any, server.process).loop]

    def write(self, address: str) -> None:
        self.leader.put("key", address.encode())
        self.leader.http("PUT", "/v1/catalog/register", {"Node": "n", "Address": address, "Service": {"Service": "web"}})
        call_etcd(self.leader, "kv/put", key=encode("key"), value=encode(address)).close()

    def change(self) -> None:
        accessor = self.leader.http("GET", f"/v1/acl/token/self?token={LEAKED}")["AccessorID"]
        self.leader.http("DELETE", f"/v1/acl/token/{accessor}")
        self.write(NEW_ADDRESS)
        current_back_end().sleep(PAUSE_SECONDS)

    # --- Causes ---

    def cause(self, name: str) -> None:
        server, disk = self.server, disk_of(self.server)
        self._stack.callback(disk.heal)
        match name:
            case "CANNOT_APPLY":
                self._stack.enter_context(failing_to_apply(server, "poison"))
                self.leader.put("poison", b"")
            case "DISK_FULL" | "DISK_HANGS":
                disk.fill() if name == "DISK_FULL" else disk.hang()
            case "CATCHING_UP" | "STALLED":
                server.kill()
                shutil.rmtree(server.data_dir / "raft")
                disk.slow(1)
                server.start()
                until(self._find_replica(self.leader).followers.find_rebuilding_servers, "the start of the rebuild")
                disk.fill() if name == "STALLED" else disk.hang()
            case "STARTING" | "NEW":
                server.kill()
                if name == "NEW":
                    shutil.rmtree(server.data_dir / "raft")
                current_links().cut([server], [self.leader, self.other])
                server.start()
                until(lambda: server.leader() == "", "the start")
            case "STOPPED":
                cast(Any, server.process).loop.call_soon(self.replica.stop)
            case _:
                assert name == "CURRENT"
        until(lambda: self.leader.put("filler", bytes(100_000)) and self.replica.freshness.condition.name == name, name)

    # --- Reads ---

    def read_all(self) -> dict[str, str]:
        server, client, health = self.server, self.client, "/v1/health/service/web"
        readers: list[Callable[[], str]] = [
            lambda: judge_reply(*server.status_of("GET", "/v1/catalog/node/n?stale")),
            lambda: self._read_on_fast_path(f"{health}?stale", "/v1/kv/key?raw&stale"),
            lambda: self._read_on_fast_path("/v1/kv/key?raw&max_stale=2s"),
            lambda: self._read_on_fast_path(health, "/v1/kv/key?raw"),
            lambda: self._read_on_fast_path(f"{health}?consistent", "/v1/kv/key?raw&consistent"),
            lambda: judge(str(server.dns("web.service.consul"))),
            lambda: judge_reply(*client.status_of("GET", f"{health}?stale")),
            lambda: judge_reply(*client.status_of("GET", "/v1/catalog/service/web?cached")),
            self._use_token,
            self._read_etcd,
        ]
        return {path: read() for path, read in zip(PATHS, readers, strict=True)}

    def _read_on_fast_path(self, *paths: str) -> str:
        """Read each path twice on one connection of HTTP/1.1, so that the second response may be a cached one."""
        outcomes = set()
        with closing(http.client.HTTPConnection(self.server.address, HTTP_PORT, timeout=30)) as connection:
            for path in paths * 2:
                connection.request("GET", path)
                response = connection.getresponse()
                outcomes.add(judge_reply(response.status, dict(response.headers), response.read()))
        return " and ".join(sorted(outcomes))

    def _use_token(self) -> str:
        """Use the token at an endpoint of the agent itself, and for a stale read."""
        statuses = [self.server.status_of("GET", f"/v1/{path}token={LEAKED}")[0] for path in ("agent/self?", "kv/key?stale&")]
        return OLD if 200 in statuses else NEW if statuses[0] == 403 else ERROR

    def _read_etcd(self) -> str:
        try:
            with call_etcd(self.server, "kv/range", key=encode("key"), serializable=True) as response:
                return judge(str([base64.b64decode(pair["value"]) for pair in json.load(response).get("kvs", ())]))
        except OSError:
            return ERROR

    def watch_etcd(self) -> str:
        """Return the outcome when the watch gets a change or ends."""
        with (
            suppress(OSError, http.client.HTTPException),
            call_etcd(self.server, "watch", create_request={"key": encode("key")}) as response,
        ):
            return NEW if any(encode(NEW_ADDRESS).encode() in line for line in response) else ERROR
        return ERROR

    def watch(self, agent: Agent, path: str) -> str:
        """Repeat a blocking query as applications do. Return the outcome when it gets a change or fails."""
        index = "0"
        with suppress(OSError, http.client.HTTPException):
            while True:
                _, headers, body = agent.exchange("GET", f"{path}&index={index}&wait=10m", timeout=120)
                if judge(body.decode()) != OLD:
                    return judge(body.decode())
                index = headers["X-Consul-Index"]
        return ERROR

    def count_subscriptions(self) -> float:
        return self.replica._metrics.rpc_subscriptions.value


def judge(text: str) -> str:
    return NEW if NEW_ADDRESS in text else OLD if OLD_ADDRESS in text else ERROR if "SERVFAIL" in text else f"unexpected: {text}"


def judge_reply(status: int, headers: dict[str, str], body: bytes) -> str:
    if status >= 500:
        return ERROR
    values = {name.lower(): value for name, value in headers.items()}
    age_seconds = int(values.get("x-consul-lastcontact", 0)) / 1000 + int(values.get("age", 0))
    outcome = judge(body.decode())
    return AGED if outcome == OLD and age_seconds >= PAUSE_SECONDS else outcome


def find_outcome(waiting: Future[str]) -> str:
    return waiting.result() if waiting.done() else "still waiting"


def test_each_condition_has_a_row() -> None:
    assert set(ROWS) == {condition.name for condition in Condition}


@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.long] * (name != "CANNOT_APPLY")) for name in ROWS])
def test_no_path_of_reads_calls_old_data_current(tmp_path: Path, name: str) -> None:
    with background() as pool, ExitStack() as stack:
        scene = Scene(tmp_path, stack)
        paths = ("/v1/health/service/web?stale", "/v1/kv/key?raw&stale", "/v1/kv/key?raw")
        queries = [pool.submit(scene.watch, agent, path) for agent in (scene.server, scene.client) for path in paths]
        etcd_watch = pool.submit(scene.watch_etcd)
        until(scene.count_subscriptions, "the subscription of the client agent")
        current_back_end().sleep(1)

        scene.cause(name)
        scene.change()

        expected = dict(zip(PATHS, ROWS[name], strict=True))
        assert scene.read_all() == expected
        assert scene.replica.freshness.condition.name == name
        assert bool(scene.count_subscriptions()) == (name == "CURRENT")
        if name == "STOPPED":
            scene.server.kill()
            until(lambda: all(each.done() for each in (*queries, etcd_watch)), "the end of the waiting queries")
        assert find_outcome(etcd_watch) == expected["etcd"]
        has_kept_running = name in ("CURRENT", "CANNOT_APPLY", "DISK_FULL", "DISK_HANGS")
        outcomes = [find_outcome(each) for each in queries]
        assert set(outcomes) <= ({NEW} if has_kept_running else {NEW, ERROR}), outcomes
        if name in REASONS:
            check_diagnosis(scene, REASONS[name])
        if has_kept_running and name != "CURRENT":
            check_loss_of_leader(scene)


def check_diagnosis(scene: Scene, reason: str) -> None:
    for agent in (scene.leader, scene.server, scene.client):
        status, _, body = agent.status_of("GET", "/v1/operator/autopilot/health")
        assert status == 429
        (finding,) = (each for each in _check_health(json.loads(body)) if each.level is Level.ERROR)
        assert f"Server {scene.server.name} has been lagging since 20" in str(finding)
        assert reason in str(finding)
    for command in (["status"], ["operator", "autopilot", "health"]):
        output = run_in_process(*command, address=f"{scene.leader.address}:{HTTP_PORT}", variables={}).out
        assert f"Server {scene.server.name} has been lagging since 20" in output
        assert reason in output


def check_loss_of_leader(scene: Scene) -> None:
    """Check that the revoked token does not return, and that no cache keeps old data after the leader has returned."""
    others = [scene.leader, scene.other]
    current_links().cut([scene.server], others)
    current_back_end().sleep(PAUSE_SECONDS)
    outcomes = scene.read_all()
    expected = dict(zip(PATHS, WITHOUT_LEADER, strict=True))
    # The client agent may still have the new data.
    assert {path for path in PATHS if outcomes[path] != expected[path]} <= {"client", "client ?cached"}, outcomes
    assert OLD not in (outcomes["client"], outcomes["client ?cached"])
    current_links().heal([scene.server], others)
    until(lambda: OLD not in scene.read_all().values(), "the new data on all paths")


def test_restart_does_not_reset_the_age_of_a_frozen_state(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1)) as cluster, failing_to_apply(server := cluster.servers[0], "poison"):
        server.put("key", OLD_ADDRESS.encode())
        server.status_of("PUT", "/v1/kv/poison", b"")
        current_back_end().sleep(PAUSE_SECONDS)
        server.kill()
        server.start()
        until(lambda: server.get("key", "&stale"), "the replay")
        assert judge_reply(*server.status_of("GET", "/v1/kv/key?raw&stale")) == AGED
