"""`keyring rotate`."""

import base64
import json
from functools import partial
from pathlib import Path

import pytest

from tests.framework.agents import HTTP_PORT, Cluster, running
from tests.framework.command_line import FakeAgent, run_in_process
from tests.framework.waiting import until

OLD_KEY = base64.b64encode(bytes(range(32))).decode()
PATH = "/v1/operator/keyring"
run = partial(run_in_process, address="", variables={})


def test_rotation_replaces_the_key_unless_a_member_is_down(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=[f"-encrypt={OLD_KEY}"])) as cluster:
        server, client = cluster.agents
        result = run("keyring", "-format=json", "rotate", f"-http-addr={client.address}:{HTTP_PORT}")
        key = json.loads(result.out)["Key"]
        assert key != OLD_KEY
        assert [json.loads(file.read_text()) for file in tmp_path.rglob("*.keyring")] == [[key]] * 3

        client.kill()
        address = f"{server.address}:{HTTP_PORT}"
        until(lambda: "failed" in run("members", address=address).out, "the failure of the client")
        result = run("keyring", "rotate", address=address)
        assert (result.code, client.name in result.err) == (1, True)
        assert [list(pool["Keys"]) for pool in server.http("GET", PATH)] == [[key]] * 2


def test_rotation_removes_more_keys_than_a_member_can_list(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, flags=[f"-encrypt={OLD_KEY}"])) as cluster:
        address = f"{cluster.agents[0].address}:{HTTP_PORT}"
        for number in range(40):
            assert run("keyring", f"-install={base64.b64encode(bytes([number]) * 32).decode()}", address=address).code == 0
        key = json.loads(run("keyring", "rotate", "-format=json", address=address).out)["Key"]
        assert [json.loads(file.read_text()) for file in tmp_path.rglob("*.keyring")] == [[key]] * 2


@pytest.fixture
def two_datacenters(fake_agent: FakeAgent) -> FakeAgent:
    member = {"Name": "a", "Addr": "192.0.2.1", "Port": 8301, "Status": 1, "Tags": {"dc": "dc1"}}
    fake_agent.set_response("GET /v1/agent/members", [member])
    fake_agent.set_response("GET /v1/catalog/datacenters", ["dc1", "dc2"])
    fake_agent.set_response("GET /v1/health/state/critical?dc=dc2", [])
    for method in ("GET", "POST", "PUT", "DELETE"):
        fake_agent.set_response(f"{method} {PATH}", [{"Keys": {OLD_KEY: 2}}])
    return fake_agent


@pytest.mark.parametrize("method", ["GET", "POST", "PUT", "DELETE"])
def test_rotation_stops_at_an_unconfirmed_step(two_datacenters: FakeAgent, method: str) -> None:
    two_datacenters.set_response(f"{method} {PATH}", b"1/2 nodes reported success", 500)
    result = run("keyring", "rotate", address=two_datacenters.address)
    assert "1/2 nodes" in result.err
    assert (result.code, two_datacenters.request_lines[-1]) == (1, f"{method} {PATH}")


def test_failed_member_of_another_datacenter_prevents_the_rotation(two_datacenters: FakeAgent) -> None:
    two_datacenters.set_response("GET /v1/health/state/critical?dc=dc2", [{"Node": "b", "CheckID": "serfHealth"}])
    assert "b in dc2" in run("keyring", "rotate", address=two_datacenters.address).err
    assert all(line.startswith("GET") for line in two_datacenters.request_lines)


@pytest.mark.parametrize(
    ("reason", "advice"),
    [(b"a: Keyring is empty (encryption not enabled)", '"discovery keygen"'), (b"2/3 nodes reported success", '"force-leave"')],
)
def test_rotation_that_cannot_start_names_the_next_step(two_datacenters: FakeAgent, reason: bytes, advice: str) -> None:
    two_datacenters.set_response(f"GET {PATH}", reason, 500)
    assert advice in run("keyring", "rotate", address=two_datacenters.address).err


def test_members_without_a_key_are_named_if_others_have_one(fake_agent: FakeAgent) -> None:
    causes = b"\t* dc1 (LAN) error: 1/3 nodes reported failure\n\t* a: Keyring is empty (encryption not enabled)\n\n"
    fake_agent.set_response(f"GET {PATH}", b"2 errors occurred:\n" + causes, 500)
    assert "a: Keyring is empty" in run("keyring", "-list", address=fake_agent.address).err
