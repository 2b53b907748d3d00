"""`services wait` succeeds only for instances that keep passing, and says why it did not."""

import json
import signal
import socket
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from discovery.cli.commands import services_wait
from tests.framework.agents import HTTP_PORT, SEEDS, BackEnd, Cluster, running
from tests.framework.command_line import Result, run
from tests.framework.operations.acls import MANAGEMENT, call, create_token, manage
from tests.framework.virtual.agents import run_virtual_agents

ACL = f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ master = "{MANAGEMENT}" agent = "{MANAGEMENT}" }} }}'


@pytest.fixture(scope="module", params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, back_end: BackEnd) -> Iterator[Cluster]:
    with running(Cluster(tmp_path_factory.mktemp("wait"), 1, clients=1, flags=[ACL])) as cluster:
        yield cluster


class Site:
    """A service with the test's name. `later` holds actions that run once the command has waited for that many seconds."""

    def __init__(self, cluster: Cluster, back_end: BackEnd, name: str) -> None:
        self.server, self.client = cluster.agents
        self.name = name
        self.later: dict[float, Callable[[], object]] = {}
        self.seconds = 0.0
        self._back_end = back_end
        self._started = 0.0

    def register(self, node: str, status: str | None = "passing", *, check: Any = None, **service: Any) -> None:
        own = {"CheckID": self.name, "Name": "c", "ServiceID": self.name, "Status": status, "Output": "first\nsecond"}
        own |= {"Interval": "5s", "Timeout": "2s"} if check is None else check
        body = {"Node": node, "Address": "10.0.0.1", "Service": {"Service": self.name, **service}}
        manage(self.server, "PUT", "/v1/catalog/register", body | ({"Check": own} if status else {}))

    def read_clock(self) -> float:
        for moment in [each for each in self.later if each <= self._back_end.now() - self._started]:
            self.later.pop(moment)()
        return self._back_end.now()

    def wait(self, *flags: str, token: str = MANAGEMENT) -> Result:
        self._started = self._back_end.now()
        address = f"{self.client.address}:{HTTP_PORT}"
        result = run("services", "wait", f"-token={token}", "-timeout=30s", *flags, self.name, address=address)
        self.seconds = self._back_end.now() - self._started
        return result


@pytest.fixture
def site(cluster: Cluster, back_end: BackEnd, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Site:
    site = Site(cluster, back_end, "".join(each for each in request.node.name if each.isalnum())[-50:])
    monkeypatch.setattr(services_wait, "time", SimpleNamespace(monotonic=site.read_clock, sleep=lambda pause: time.sleep(pause)))
    return site


@pytest.mark.parametrize(
    ("check", "flags", "seconds"),
    [(None, (), 7), ({"Interval": "5s"}, (), 15), (None, ("-for=20s",), 20), (None, ("-for=0s",), 0), ({}, ("-for=3s",), 3)],
)
def test_instances_must_pass_for_interval_plus_timeout(site: Site, check: Any, flags: tuple[str, ...], seconds: int) -> None:
    site.register("a", check=check)
    assert site.wait(*flags) == (0, f"Ready: {site.name} on a\n", "")
    assert seconds <= site.seconds < seconds + 1


def test_status_kept_by_a_new_registration_does_not_count(site: Site) -> None:
    with socket.create_server((site.client.address, 0)) as listener:
        check = {"TCP": f"{site.client.address}:{listener.getsockname()[1]}", "Interval": "20s", "Timeout": "1s"}
        manage(site.client, "PUT", "/v1/agent/service/register", {"Name": site.name, "Tags": ["v1"], "Check": check})
        assert site.wait("-tag=v1", "-for=0s").code == 0
    manage(site.client, "PUT", "/v1/agent/service/register", {"Name": site.name, "Tags": ["v2"], "Check": check})
    assert site.wait("-tag=v2", "-for=0s").code == 0
    result = site.wait("-tag=v2")
    assert (result.code, "is critical" in result.err) == (2, True)


@pytest.mark.parametrize("change", [{"status": "warning"}, {"Meta": {"version": "2"}}], ids=["failure", "registration"])
def test_time_starts_again_after_a_change(site: Site, change: Any) -> None:
    site.register("a")
    site.later = {4: lambda: site.register("a", **change)} | ({9: lambda: site.register("a")} if "status" in change else {})
    assert site.wait().code == 0
    assert site.seconds >= 12


def test_timeout_names_each_missing_instance_despite_panic(site: Site) -> None:
    for node, status in {"a": "passing", "b": "critical", "c": "warning", "d": None}.items():
        site.register(node, status, Tags=["v2"], Meta={"panic_threshold": "1"})
    site.register("old", Tags=["v1"])
    result = site.wait("-tag=V2", "-count=5")
    assert (result.code, result.out) == (2, "")
    assert result.err.replace(site.name, "web").splitlines() == [
        'Timed out after 30s: "web" has 2 of 5 instances ready.',
        '  web on b: check "web" is critical (first)',
        '  web on c: check "web" is warning (first)',
        "  web on d: has no health check",
        '  Not registered: 1 of 5 instances with the tag "V2".',
    ]
    assert site.wait("-tag=v2").code == 2
    result = site.wait("-tag=v2", "-count=2", "-format=json")
    assert [(each["Node"], each["HasCheck"]) for each in json.loads(result.out)] == [("a", True), ("d", False)]
    assert "on d has no health check" in result.err


def test_service_without_instances_is_awaited(site: Site) -> None:
    assert site.wait().code == 2
    site.later = {10: lambda: site.register("a")}
    assert site.wait().code == 0


def test_maintenance_counts_unless_it_is_ignored(site: Site) -> None:
    site.register("a", "critical")
    manage(site.client, "PUT", "/v1/agent/service/register", {"Name": site.name, "Check": {"TTL": "1h", "Status": "passing"}})
    assert call(site.client, "PUT", f"agent/service/maintenance/{site.name}?enable=true")[0] == 200
    assert "on c1: in maintenance" in site.wait("-node=c1", "-for=1s").err
    assert site.wait("-node=C1", "-for=1s", "-ignore-maintenance").code == 0
    result = site.wait("-node=c1", "-ignore-maintenance")
    assert (result.code, "Set -for" in result.err) == (1, True)


def test_external_check_that_no_agent_runs_does_not_count(site: Site) -> None:
    check = {"Name": "c", "ServiceID": site.name, "Status": "passing", "Definition": {"TCP": "127.0.0.1:1", "Interval": "1s"}}
    body = {"Node": "db", "Address": "127.0.0.1", "NodeMeta": {"external-node": "true"}, "Check": check}
    manage(site.server, "PUT", "/v1/catalog/register", body | {"Service": {"Service": site.name}})
    assert 'no agent runs check "c"' in site.wait().err


def test_hidden_instances_do_not_count(site: Site) -> None:
    site.register("a")
    site.register("b")
    _, token = create_token(site.server, "narrow", f'service "{site.name}" {{ policy = "read" }} node "a" {{ policy = "read" }}')
    results = [site.wait(*flags, token=token) for flags in ((), ("-count=2",), ("-count=1",))]
    assert [(each.code, "filtered by ACLs" in each.err) for each in results] == [(1, True), (2, True), (0, False)]
    assert site.wait(token="unknown").code == 1


def test_narrow_token_waits_for_its_own_instance(site: Site) -> None:
    site.register("b")
    _, token = create_token(site.server, "own", f'service "{site.name}" {{ policy = "read" }} node "a" {{ policy = "read" }}')
    assert site.wait(token=token).err.count("filtered by ACLs") == 1
    site.later = {3: lambda: site.register("a")}
    assert site.wait("-node=a", token=token) == (0, f"Ready: {site.name} on a\n", "")


def test_time_in_which_the_agent_restarts_does_not_count(site: Site) -> None:
    agent, site.client = site.client, site.server
    manage(agent, "PUT", "/v1/agent/service/register", {"Name": site.name, "Check": {"TTL": "1h"}})
    manage(agent, "PUT", f"/v1/agent/check/pass/service:{site.name}")
    assert site.wait("-for=1s").code == 0
    agent.signal(signal.SIGUSR2)
    agent.wait()
    result = site.wait("-for=3s", "-timeout=10s")
    agent.start().ready()
    assert (result.code, "on c1: its agent is restarting" in result.err) == (2, True)
    assert site.wait("-for=3s").code == 0


def test_time_without_servers_does_not_count(site: Site) -> None:
    site.register("a")
    site.later = {4: site.server.kill, 20: site.server.start}
    assert site.wait("-timeout=2m").code == 0
    assert site.seconds > 27


@pytest.mark.parametrize("flag", ["-count=0", "-for=1h", "-for=-1s", "-node=", "-datacenter=dc9", "-http-addr=127.0.0.1:1"])
def test_wrong_flag_fails_at_once(site: Site, flag: str) -> None:
    assert (site.wait(flag).code, site.seconds < 1) == (1, True)
