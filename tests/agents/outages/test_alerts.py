"""The alerts that the monitoring of `discovery init` raises for each lasting outage, and its silence in a healthy cluster."""

import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.agents.outages.prometheus import Prometheus
from tests.agents.outages.scenarios import OUTAGES, Site, run_site
from tests.framework.agents import SEEDS, BackEnd, background
from tests.framework.installed_programs import needs
from tests.framework.plugins.tiers import split_cases
from tests.framework.virtual.agents import run_virtual_agents

pytestmark = needs("promtool")

ALERTS = {
    "follower down": (3, {"DiscoveryAgentDown"}),
    "quorum lost": (1, {"RaftNoLeader"}),
    "all servers down": (3, {"DiscoveryAgentDown"}),
    "servers lost their data": (6, {"DiscoveryDnsStale", "DiscoveryServiceGone"}),
    "many clients down": (3, {"DiscoveryManyNodesFailed"}),
    "leader isolated": (1, {"RaftNoLeader"}),
    "leader gossip blocked": (6, {"DiscoveryServerUnhealthy"}),
    "all servers gossip blocked": (7, {"DiscoveryServerUnhealthy"}),
    "leader RPC blocked": (6, {"RaftNoLeader"}),
    "leader loses large packets": (6, {"DiscoveryServerUnhealthy"}),
    "wrong gossip key": (6, {"DiscoveryServerUnhealthy"}),
    "clients cut off": (4, {"DiscoveryManyNodesFailed", "DiscoveryServiceDown"}),
    "client RPC blocked": (8, {"DiscoveryDnsStale", "DiscoveryRequestsFailing"}),
    "DNS token denied": (5, {"DiscoveryDnsTokenDenied"}),
    "DNS token deleted": (5, {"DiscoveryDnsFailing"}),
    "service token deleted": (12, {"DiscoveryRegistrationRejected"}),
    "client drops logs": (6, {"DiscoveryLogsDropped"}),
    "client disk hung": (6, {"DiscoveryClientDiskFailing"}),
    "client disk full": (6, {"DiscoveryClientDiskFailing"}),
    "leader disk hung": (6, {"DiscoveryServerUnhealthy"}),
    "follower disk hung": (6, {"DiscoveryServerUnhealthy"}),
    "all server disks hung": (2, {"RaftNoLeader"}),
    "all server disks slow": (7, {"DiscoveryDiskSlow"}),
    "leader disk full": (2, {"DiscoveryDiskFull"}),
    "all servers low on memory": (6, {"DiscoveryMemoryLow", "DiscoveryMemoryFull"}),
    "majority of logs corrupt": (1, {"RaftNoLeader"}),
    "follower cannot apply": (6, {"DiscoveryServerUnhealthy"}),
    "no server can apply": (2, {"RaftNoLeader"}),
    "state differs": (2, {"DiscoveryStateDiffers"}),
}
"""For each outage, a number of minutes, and alerts that must be firing at that time."""
SHORT = ["quorum lost"]


@pytest.fixture(params=SEEDS[:1], ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Use only one seed, because each test simulates several minutes."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def observe(directory: Path, event: Callable[[Site], object], minutes: int) -> tuple[set[str], set[str]]:
    """Return the alerts that fire `minutes` after the start of `event`, and all that have fired until then."""
    seconds = minutes * 60 + 15
    with run_site(directory) as site, background() as pool:
        prometheus = Prometheus(directory / "prometheus")
        prometheus.scrape(15)
        jobs = [pool.submit(prometheus.scrape, seconds), pool.submit(site.run_applications, seconds)]
        event(site)
        for job in jobs:
            job.result()
    return prometheus.list_alerts()


def test_each_outage_has_an_alert() -> None:
    assert ALERTS.keys() == OUTAGES.keys()


@pytest.mark.parametrize("outage", split_cases(short=SHORT, long=[name for name in ALERTS if name not in SHORT]))
def test_outage_raises_its_alerts(tmp_path: Path, outage: str) -> None:
    minutes, expected = ALERTS[outage]
    firing, _ = observe(tmp_path, OUTAGES[outage], minutes)
    assert expected <= firing
    assert ("DiscoveryRegistrationRejected" in firing) == (outage == "service token deleted")


@pytest.mark.long
def test_healthy_cluster_raises_no_alert(tmp_path: Path) -> None:
    _, fired = observe(tmp_path, lambda _: None, 11)
    assert fired == set()


@pytest.mark.long
@pytest.mark.parametrize("restart", [(signal.SIGUSR2, 10, 4), (signal.SIGTERM, 45, 12)])
def test_rolling_restart_only_reports_the_election(
    tmp_path: Path, back_end: BackEnd, restart: tuple[signal.Signals, int, int]
) -> None:
    stop_signal, down_seconds, minutes = restart

    def restart_agents(site: Site) -> None:
        for agent in site.agents:
            agent.signal(stop_signal)
            agent.wait()
            back_end.sleep(down_seconds)
            agent.start().ready()
            back_end.sleep(15)

    _, fired = observe(tmp_path, restart_agents, minutes)
    assert fired <= {"RaftLeaderElection"}
