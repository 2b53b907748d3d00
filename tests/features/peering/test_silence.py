"""A silent peer is visible in `status`, in `doctor`, and in the metric of the shipped alert."""

import json
from pathlib import Path
from typing import Any

import pytest

from discovery.features.diagnostics.doctor.peerings import needs_new_token
from discovery.features.mesh.ca.certificates import create_key
from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.command_line import run
from tests.framework.waiting import until

from .clusters import establish, run_peered, run_sides


def read_status(agent: Agent) -> tuple[int, Any]:
    result = run("status", "-format=json", f"-http-addr={agent.address}:{HTTP_PORT}")
    return result.code, json.loads(result.out)["FailingPeers"]


def read_silence_seconds(agent: Agent) -> float:
    (gauge,) = (each for each in agent.http("GET", "/v1/agent/metrics")["Gauges"] if each["Name"].endswith("silence_seconds"))
    return float(gauge["Value"])


def test_status_and_metric_tell_the_last_contact(tmp_path: Path) -> None:
    with run_peered(tmp_path) as (west, east):
        assert read_status(east.agent) == (0, [])
        assert read_silence_seconds(east.agent) < 10
        west.agent.kill()
        peering = east.wait_for_state("west", "FAILING")
        code, (peer,) = read_status(east.agent)
        assert (code, peer["Name"], peer["Since"]) == (3, "west", peering["LastContact"])
        assert read_silence_seconds(east.agent) >= 10
        assert not needs_new_token(peering)
        text = run("status", f"-http-addr={east.agent.address}:{HTTP_PORT}").out
        assert "shared with west may be out of date" in text
        assert "cannot be reached" in text


def test_dialer_that_has_missed_two_roots_is_told_to_use_a_new_token(tmp_path: Path) -> None:
    with run_peered(tmp_path) as (west, east):
        east.agent.kill()
        for _ in range(2):
            west.http("PUT", "connect/ca/configuration", {"Provider": "consul", "Config": {"PrivateKey": create_key("ec", 256)}})
        # A server keeps its certificate until it is due, or until a restart.
        west.agent.kill()
        west.cluster.start()
        east.cluster.start()
        until(lambda: needs_new_token(east.read_peering("west")), "the advice to use a new token", 60)
        assert "certificate is not that of the peer" in east.read_peering("west")["Error"]
        establish(west, east)


def test_status_works_while_peering_is_off(tmp_path: Path) -> None:
    with run_sides(tmp_path, "west", flags=["-hcl=peering { enabled = false }"]) as (west,):
        assert read_status(west.agent) == (0, [])


def test_remaining_peering_is_reported_and_can_be_deleted_while_peering_is_off(tmp_path: Path) -> None:
    with run_peered(tmp_path) as (west, east):
        west.register("api")
        west.export("east", "api")
        east.wait_for_health("west", "api", {"n1": "passing"})
        east.agent.kill()
        east.cluster.servers[0].flags += ("-hcl=peering { enabled = false }",)
        east.cluster.start()
        (peer,) = until(lambda: read_status(east.agent)[1], "the peer to be reported")
        assert peer["Name"] == "west"
        assert "until you delete" in east.read_peering("west")["Error"]
        east.http("DELETE", "peering/west")
        assert east.read_health("west", "api") == {}
        assert east.agent.status_of("GET", "/v1/peerings")[0] == 500


@pytest.mark.long
@pytest.mark.processes("real clock")  # `doctor` runs its checks in threads.
def test_doctor_tells_the_last_contact_and_the_next_step(tmp_path: Path) -> None:
    with run_peered(tmp_path) as (west, east):
        west.register("api-proxy", Kind="connect-proxy", Proxy={"DestinationServiceName": "api"})
        west.export("east", "api")
        report = " ".join(run("doctor", f"-http-addr={west.agent.address}:{HTTP_PORT}").out.split())
        assert "Connected peers: east." in report
        assert "no mesh gateway is visible: api." in report
        west.agent.kill()
        contact = east.wait_for_state("west", "FAILING")["LastContact"]
        findings = json.loads(run("doctor", "-format=json", f"-http-addr={east.agent.address}:{HTTP_PORT}").out)
        (finding,) = (each for each in findings if "peer west" in each["Text"])
        assert (finding["Level"], contact[:19] in finding["Text"], "ports.grpc_tls" in finding["Action"]) == ("error", True, True)
