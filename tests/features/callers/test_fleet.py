"""Generated fleet events in virtual time. A healthy fleet gets complete answers, and those have every lookup of their period."""

import random
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.base.errors import RequestFailed
from discovery.features.callers import record as r
from discovery.features.callers.agent import Reporter
from discovery.features.callers.answer import RESTART_SECONDS, format_time
from discovery.features.callers.schema import ReportReply
from tests.framework.agents import Agent, BackEnd, Cluster, time_of_day
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

from .helpers import ENABLED, ask, run_cluster, wait_for_reports


class Fleet:
    """Cluster in which each lookup has a name of its own, so that an answer shows whether it was reported."""

    def __init__(self, cluster: Cluster, back_end: BackEnd, seed: int) -> None:
        self.cluster = cluster
        self.back_end = back_end
        self.rng = random.Random(seed)
        self.server = cluster.servers[0]
        self.client = cluster.clients[0]
        self.blocked: set[str] = set()
        self.lookups: dict[str, str] = {}

    def look_up(self, agent: Agent) -> None:
        name = f"name{len(self.lookups)}"
        agent.dns(f"{name}.service.consul")
        self.lookups[name] = format_time(int(time_of_day()) + 1)

    def check_answer(self) -> bool:
        """Return whether the answer is complete. Fail if it then omits a lookup."""
        answer = ask(self.server)
        expected = {name for name, time in self.lookups.items() if answer["From"] <= time < answer["To"]}
        assert not answer["Complete"] or expected <= {row["Service"] for row in answer["Callers"]}
        return bool(answer["Complete"])

    def wait(self, seconds: int) -> list[bool]:
        """Return the result of `check_answer` for every ten seconds."""
        results = []
        for _ in range(seconds // 10):
            self.back_end.sleep(10)
            results.append(self.check_answer())
        return results

    def stop(self, agent: Agent, *, leaves: bool = True) -> None:
        self.look_up(agent)
        if leaves:
            agent.http("PUT", "/v1/agent/leave")
        else:
            agent.signal(signal.SIGUSR2)
        agent.wait()

    def add_client(self) -> None:
        self.client = Agent(self.client.data_dir.parent, f"c{len(self.cluster.clients) + 1}", *self.client.flags)
        self.cluster.clients.append(self.client)
        self.client.start().ready()


@pytest.fixture(params=[0, pytest.param(1, marks=pytest.mark.long)], ids="seed{}".format)
def seed(request: pytest.FixtureRequest) -> int:
    return int(request.param)


@pytest.fixture(autouse=True)
def back_end(seed: int) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests have no variant with real processes."""
    with run_virtual_agents(seed) as virtual:
        yield virtual


@pytest.fixture
def fleet(tmp_path: Path, back_end: BackEnd, seed: int, monkeypatch: pytest.MonkeyPatch) -> Iterator[Fleet]:
    call = Reporter._call

    async def send(reporter: Reporter, data: bytes) -> ReportReply:
        if reporter._node in running.blocked:
            raise RequestFailed("connection refused")
        return await call(reporter, data)

    with run_cluster(tmp_path, 3 if seed % 2 else 1) as cluster:
        running = Fleet(cluster, back_end, seed)
        wait_for_reports(cluster)
        monkeypatch.setattr(Reporter, "_call", send)
        running.wait(10)
        yield running


def test_healthy_fleet_gets_complete_answers(fleet: Fleet) -> None:
    events = ["restart", "replace", "prune", "pause", "server"]
    fleet.rng.shuffle(events)
    for event in events:
        agent = fleet.cluster.servers[-1] if event == "server" else fleet.client
        fleet.stop(agent, leaves=event != "restart" and agent is not fleet.server)
        if event == "prune":
            fleet.server.http("PUT", f"/v1/agent/force-leave/{agent.name}?prune")
        if agent is not fleet.server:
            assert all(fleet.wait(RESTART_SECONDS + 10 if event == "pause" else fleet.rng.randrange(10, 50))), event
        if event in ("replace", "prune"):
            fleet.add_client()
        else:
            agent.start().ready()
        fleet.wait(10)
        until(fleet.check_answer, f"a complete answer after {event}")
    assert {row["Service"] for row in ask(fleet.server)["Callers"]} == fleet.lookups.keys()


@pytest.mark.parametrize("fault", ["blocked", "crash", "blocked leave", "blocked run", "pruned run", "disabled run"])
def test_lost_lookup_is_never_within_a_complete_answer(fleet: Fleet, fault: str) -> None:
    client = fleet.client
    flags = client.flags
    if fault.endswith("run"):
        fleet.stop(client)
    fleet.blocked.add(client.name)
    if fault == "disabled run":
        client.flags = tuple(flag for flag in flags if flag != ENABLED)
    if fault.endswith("run"):
        client.start().ready()
    fleet.look_up(client)
    fleet.wait({"blocked": r.SILENT_SECONDS, "disabled run": RESTART_SECONDS + 10}.get(fault, fleet.rng.randrange(40, 70)))
    if fault == "crash":
        client.kill()
    elif fault != "blocked":
        fleet.stop(client)
    if fault == "pruned run":
        fleet.server.http("PUT", f"/v1/agent/force-leave/{client.name}?prune")
    if fault == "disabled run":
        client.flags = flags
        fleet.blocked.clear()
        client.start().ready()
    fleet.look_up(fleet.server)
    assert not fleet.wait(40)[-1]


@pytest.mark.parametrize("is_new", [False, True])
def test_short_run_without_a_report_is_missing_after_a_prune(fleet: Fleet, is_new: bool) -> None:
    fleet.stop(fleet.client)
    fleet.blocked |= {"c1", "c2"}
    if is_new:
        fleet.add_client()
    else:
        fleet.client.start().ready()
    fleet.stop(fleet.client)
    fleet.server.http("PUT", f"/v1/agent/force-leave/{fleet.client.name}?prune")
    fleet.look_up(fleet.server)
    assert not fleet.wait(60)[-1]
