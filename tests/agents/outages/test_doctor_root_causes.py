"""The first finding of `doctor` names the root cause of each lasting outage."""

import json
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.agents.outages.scenarios import OUTAGES, Site, run_site
from tests.framework.agents import HTTP_PORT, SEEDS, Agent, BackEnd, current_back_end
from tests.framework.command_line import run_in_process
from tests.framework.operations.acls import call
from tests.framework.plugins.tiers import split_cases
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.virtual.doctor import on_machine_of
from tests.framework.waiting import until

HUNG_DISK = "error disk: A disk on this machine is hung"
NO_QUORUM = "error raft: The cluster has no leader.* can reach 1 of 3 servers"
NO_SERVER = "error ports: This machine cannot reach any server"
FIRST_FINDINGS = {
    "all server disks hung": {"client": "error servers: Server s.*its disk hangs"},
    "no server can apply": {"client": "error servers: Server s1, s2, s3: it cannot apply"},
    "leader gossip blocked": {
        "client": r"error ports: The gossip port 8301 of {leader.name} \S+ is unreachable",
        "leader": "error ports: This machine cannot reach the gossip port 8301 of any other server",
    },
    "wrong gossip key": {"client": "error gossip: The gossip keys differ.* to {follower.address}:8301 work"},
    "leader loses large packets": {"client": "error gossip: Large packets between this machine and {leader.address}:8301 are"},
    "clients cut off": {"client": NO_SERVER},
    "client RPC blocked": {"client": "error ports: This machine cannot reach the server port 8300 of any server"},
    "leader disk hung": {"client": "error servers: Server {leader.name}: .*its disk hangs", "leader": HUNG_DISK},
    "majority of logs corrupt": {"client": "error raft: .*no vote because the log was lost"},
    "DNS token denied": {"client": "error dns: .*acl.tokens.dns"},
    "DNS token deleted": {"client": "error tokens: The servers do not know acl.tokens.dns"},
    "service token deleted": {"client": "error services: Local services are missing from the catalog: pay"},
    "state differs": {"client": "error raft: The data on {follower.name} differed"},
    "leader disk full": {"client": "error servers: Server {leader.name}: its disk is almost full"},
    "all servers low on memory": {"client": "error servers: Server s1, s2, s3: its memory is low"},
    "client disk hung": {"client": HUNG_DISK},
    "client disk full": {"client": "error disk: .* has only 0 MiB free"},
    "all server disks slow": {"client": "error servers: Server s1, s2, s3: its disk is very slow"},
    "client drops logs": {"client": "warning logs: The agent has dropped"},
    "many clients down": {"client": "warning members: Failed members: c2, c3"},
    "leader isolated": {"client": "warning ports: This machine cannot reach server {leader.name} "},
    "all servers gossip blocked": {"client": "error ports: This machine cannot reach the gossip port 8301 of any server"},
    "leader RPC blocked": {"client": r"error ports: Port 8300 of {leader.name} \S+ is unreachable"},
    "follower disk hung": {"client": "error servers: Server {follower.name}: .*its disk hangs"},
    "follower cannot apply": {"client": "error servers: Server {follower.name}: .*cannot apply"},
    "follower down": {"client": "warning ports: This machine cannot reach server {follower.name} "},
    "quorum lost": {"client": NO_QUORUM},
    "all servers down": {"client": NO_SERVER},
    "servers lost their data": {"client": "error agent: The servers are a new cluster"},
}
"""Pattern of the first finding, by outage and by the machine on which the command runs."""
SHORT = ("leader gossip blocked",)


@pytest.fixture(params=SEEDS[:1], ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests need faults of links and disks."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def read_report(site: Site, agent: Agent) -> str:
    """Return one line for each finding, after checking the deadline."""
    start = current_back_end().now()
    with on_machine_of(agent):
        result = run_in_process("doctor", "-format=json", *agent.command()[len(agent.program) + 1 :], f"-token={site.token}")
        assert current_back_end().now() - start < 30.1
    return "\n".join("{Level} {Topic}: {Text}".format(**each) for each in json.loads(result.out))


def test_each_outage_has_an_expected_finding() -> None:
    assert {name for name, patterns in FIRST_FINDINGS.items() if patterns} == OUTAGES.keys()


@pytest.mark.parametrize("outage", split_cases(short=SHORT, long=[name for name in FIRST_FINDINGS if name not in SHORT]))
def test_first_finding_is_the_root_cause(tmp_path: Path, outage: str) -> None:
    with run_site(tmp_path) as site:
        OUTAGES[outage](site)
        # A server rates its disk by ten separate writes.
        site.run_applications(165 if outage == "all server disks slow" else 45)
        machines = {"client": site.clients[0], "leader": site.leader, "follower": site.followers[0]}
        for machine, pattern in FIRST_FINDINGS[outage].items():
            report = read_report(site, machines[machine])
            assert re.match(pattern.format(**machines), report), report


@pytest.mark.long
def test_server_names_a_client_that_announces_a_problem(tmp_path: Path) -> None:
    with run_site(tmp_path) as site:
        OUTAGES["client disk full"](site)
        site.run_applications(150)
        assert read_report(site, site.leader).startswith("warning clients: These clients report persistent problems (disk): c1.")
        site.clients[0].kill()
        site.run_applications(30)
        assert "ok clients: " in read_report(site, site.leader)


@pytest.mark.long
def test_rejected_registrations_are_visible_on_other_machines_until_they_are_fixed(tmp_path: Path) -> None:
    with run_site(tmp_path) as site:
        client, server = site.clients[0], site.followers[0]

        def read_status(*arguments: str) -> tuple[int, list[str]]:
            with on_machine_of(site.clients[1]):
                address = f"-http-addr={site.clients[1].address}:{HTTP_PORT}"
                result = run_in_process("status", address, f"-token={site.token}", *arguments)
            return result.code, re.findall(r"keep rejecting registrations from (.*?)\.", result.out)

        token = site.call(site.leader, "PUT", "acl/token", {"ServiceIdentities": [{"ServiceName": "pay"}]})
        until(lambda: call(server, "PUT", "agent/service/register", {"Name": "pay"}, token["SecretID"])[0] == 200, "the token")
        site.call(site.leader, "DELETE", f"acl/token/{token['AccessorID']}")
        site.call(site.leader, "PUT", "catalog/deregister", {"Node": server.name, "ServiceID": "pay"})
        OUTAGES["service token deleted"](site)
        site.run_applications(90)
        assert read_status() == (0, [])

        site.run_applications(400)
        assert read_status() == (3, [f"c1 and {server.name}"])
        assert read_status("web") == (0, [f"c1 and {server.name}"])
        expected = (
            f"warning clients: The servers keep rejecting the node, a service or a check of these agents: c1, {server.name}."
        )
        assert re.match(expected, read_report(site, site.leader))
        members = site.call(site.leader, "GET", "agent/members")
        assert {each["Tags"].get("problems") for each in members} == {None, "sync"}

        site.call(client, "PUT", "agent/service/register", {"Name": "pay"})
        site.call(server, "PUT", "agent/service/deregister/pay")
        site.run_applications(135)
        assert read_status() == (0, [])
        assert "ok clients: " in read_report(site, site.leader)


def test_hung_client_does_not_hide_a_lost_quorum(tmp_path: Path) -> None:
    with run_site(tmp_path) as site:
        paused = site.clients[1]
        paused.signal(signal.SIGSTOP)
        OUTAGES["quorum lost"](site)
        site.run_applications(45)
        report = read_report(site, site.clients[0])
        paused.signal(signal.SIGCONT)
        assert re.match(NO_QUORUM, report), report
        assert f"The agent at {paused.address}:8301 is hung" in report


def test_client_names_a_paused_server_and_a_wrong_clock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with run_site(tmp_path) as site:
        client = site.clients[0]
        healthy = read_report(site, client)
        assert not re.search("^(error|skipped)", healthy, re.MULTILINE), healthy
        paused = site.followers[0]
        paused.signal(signal.SIGSTOP)
        assert read_report(site, client).startswith(f"error gossip: The agent at {paused.address}:8301 is hung")
        paused.signal(signal.SIGCONT)
        process: Any = site.leader.process
        read_time = process.loop.runtime.clock.time
        monkeypatch.setattr(process.loop.runtime.clock, "time", lambda: read_time() + 63_000_500)
        assert re.match(rf"error clocks: The clock on {site.leader.name} is 63000\d+ s ahead", read_report(site, client))
