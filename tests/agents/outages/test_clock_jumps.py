"""Deadlines when the calendar jumps and the monotonic clock does not, as after the suspension of a machine or a step of NTP.

OpenSSL verifies certificates against the real time. So a test begins in the past, and moves to today before it needs a handshake.
"""

import re
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.features.mesh.ca.certificates import create_key
from discovery.features.mesh.ca.renewal import ROTATION_SECONDS
from tests.framework.agents import SEEDS, Agent, BackEnd, Cluster, current_back_end, running
from tests.framework.operations.tls import create_auto_encrypt_agents, is_refusal_logged, trusting_anybody
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.virtual.event_loop import VirtualClock
from tests.framework.waiting import until

DAY = 86400
ROOT = "00000000-0000-4000-8000-000000000001"
NOTICE_SECONDS = 700
"""Time within which an agent notices a jump. It waits ten minutes, to which a server adds up to a sixteenth."""


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests have no variant with real processes."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual
    move_to_day(0)


@pytest.fixture
def agents(tmp_path: Path, back_end: BackEnd) -> Iterator[tuple[Agent, Agent]]:
    """Return a server and a client agent with `auto_encrypt`, which the test starts."""
    server, client = create_auto_encrypt_agents(tmp_path)
    yield server, client
    client.kill()
    server.kill()


def move_to_day(day: float) -> None:
    """Set the calendar of all agents. Day 0 is today."""
    VirtualClock.calendar_shift = int(day * DAY)


def start_on_day(server: Agent, day: int) -> None:
    move_to_day(day)
    server.start().ready()
    until(lambda: read_days_left(server) == [3650], "the first root")


def read_gauge(agent: Agent, name: str) -> float:
    gauges = agent.http("GET", "/v1/agent/metrics")["Gauges"]
    return float(next(gauge["Value"] for gauge in gauges if gauge["Name"].endswith(name)))


def rotate_root(server: Agent) -> None:
    server.http("PUT", "/v1/connect/ca/configuration", {"Provider": "consul", "Config": {"PrivateKey": create_key("ec", 256)}})


def count_certificates(client: Agent) -> int:
    return client.log().count("certificate issued")


def read_days_left(agent: Agent) -> list[int]:
    """Return the remaining days of the certificates of `auto_encrypt` that an agent monitors."""
    gauges = agent.http("GET", "/v1/agent/metrics")["Gauges"]
    return [round(gauge["Value"]) for gauge in gauges if gauge["Labels"].get("file") == "auto_encrypt"]


def list_alarms(agent: Agent) -> list[str]:
    return re.findall(r"certificate (?:expires soon|has expired).*file=auto_encrypt.*", agent.log())


def test_retired_root_causes_no_alarm(agents: tuple[Agent, Agent]) -> None:
    server, _ = agents
    start_on_day(server, 20 - 3650)
    move_to_day(0)
    rotate_root(server)
    current_back_end().sleep(10)
    assert (list_alarms(server), read_days_left(server)) == ([], [3650])


def test_expired_signature_of_the_retired_root_causes_no_alarm(agents: tuple[Agent, Agent]) -> None:
    """The old root signs the new one for seven days, and that certificate stays in each chain afterwards."""
    server, client = agents
    start_on_day(server, -8)
    rotate_root(server)
    move_to_day(0)
    client.start().ready()
    current_back_end().sleep(10)
    assert (list_alarms(client), read_days_left(client)) == ([], [3])


@pytest.mark.long
def test_retired_root_is_removed_and_refused_after_six_days(agents: tuple[Agent, Agent], tmp_path: Path) -> None:
    server, _ = agents
    start_on_day(server, 0)
    leaf = server.http("GET", "/v1/agent/connect/ca/leaf/web")
    (tmp_path / "leaf.pem").write_text(leaf["CertPEM"] + leaf["PrivateKeyPEM"])
    context = trusting_anybody()
    context.load_cert_chain(tmp_path / "leaf.pem")
    rotate_root(server)
    current_back_end().sleep(10)
    # The handshake succeeds, and only then does the server see that the certificate is that of a service.
    until(lambda: is_refusal_logged(server, context), "the reason in the log")
    move_to_day(6.1)
    current_back_end().sleep(3600)
    assert len(server.http("GET", "/v1/connect/ca/roots")["Roots"]) == 1
    with pytest.raises(ssl.SSLError, match="UNKNOWN_CA"):
        is_refusal_logged(server, context)


@pytest.mark.parametrize("first_day", [-10, 10], ids=["forward", "back"])
def test_certificate_of_an_agent_is_renewed_after_a_jump(agents: tuple[Agent, Agent], first_day: int) -> None:
    """The client agent cannot connect with its first certificate, so it does not wait in a blocking query."""
    server, client = agents
    start_on_day(server, -20)
    move_to_day(first_day)
    client.start()
    until(lambda: count_certificates(client), "the first certificate")
    move_to_day(0)
    until(lambda: count_certificates(client) == 2, "the renewal", 2 * ROTATION_SECONDS)
    until(lambda: client.put("a", b"1"), "a write")


@pytest.mark.parametrize("first_day", [-10, 10], ids=["forward", "back"])
def test_certificate_of_a_service_is_renewed_after_a_jump(agents: tuple[Agent, Agent], first_day: int) -> None:
    server, _ = agents
    start_on_day(server, -20)
    move_to_day(first_day)
    server.http("GET", "/v1/agent/connect/ca/leaf/web")
    move_to_day(0)
    current_back_end().sleep(NOTICE_SECONDS)
    assert round(read_gauge(server, "mesh.leaf.expiry") / DAY) == 3


def test_agent_pauses_between_certificates_that_are_due_at_once(agents: tuple[Agent, Agent]) -> None:
    """A certificate ends with its root at the latest, and begins a minute before it is issued."""
    server, client = agents
    start_on_day(server, -3650)
    move_to_day(-3650 + (read_gauge(server, "active-root-ca.expiry") - 6) / DAY)
    client.start()
    until(lambda: count_certificates(client), "the first certificate")
    current_back_end().sleep(2)
    assert count_certificates(client) == 1


def test_tokens_and_history_follow_the_calendar(tmp_path: Path) -> None:
    settings = f'acl {{ enabled = true tokens {{ master = "{ROOT}" default = "{ROOT}" }} }}'
    cluster = Cluster(tmp_path, 1, clients=1, flags=[f"-hcl={settings}"])
    (server,) = cluster.servers
    server.flags += ('-hcl=history { retention = "720h" kv_prefixes = ["k"] }',)

    def count_values() -> int:
        return len(server.http("GET", "/v1/history/kv?key=k")["Rows"])

    with running(cluster):
        secret = server.http("PUT", "/v1/acl/token", {"ExpirationTTL": "720h"})["SecretID"]
        server.put("k", b"old")
        until(count_values, "the first value in the history")
        server.put("k", b"new")
        until(lambda: count_values() == 2, "the second value in the history")
        for day, status, count in ((29, 200, 2), (31, 403, 1)):
            move_to_day(day)
            assert [agent.status_of("GET", f"/v1/agent/services?token={secret}")[0] for agent in cluster.agents] == [status] * 2
            current_back_end().sleep(30)
            assert count_values() == count
