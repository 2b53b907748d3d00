"""`?cas` for ACL objects, and the commands that use it."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from discovery.api_client.client import Client
from tests.framework.agents import Agent, Cluster, background, run_agent, running
from tests.framework.command_line import FakeAgent
from tests.framework.operations.acls import ACL, MANAGEMENT, SERVER_ACL, Operator, call, send, succeeds
from tests.framework.waiting import until

FLAGS = (f"-hcl={ACL}", f"-hcl={SERVER_ACL}")
KEY = ec.generate_private_key(ec.SECP256R1()).public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
METHOD = {"Name": "m", "Type": "jwt", "Config": {"JWTValidationPubKeys": [KEY.decode()], "JWTSupportedAlgs": ["ES256"]}}
OBJECTS = {
    "token": {"Policies": [{"Name": "linked"}]},
    "policy": {"Name": "p", "Rules": 'acl = "read"'},
    "role": {"Name": "r", "Policies": [{"Name": "linked"}]},
    "auth-method": METHOD | {"Name": "edited"},
    "binding-rule": {"AuthMethod": "m", "BindType": "service", "BindName": "web"},
}


@pytest.fixture
def client(tmp_path: Path) -> Iterator[Agent]:
    with running(Cluster(tmp_path, 1, clients=1, flags=FLAGS)) as cluster:
        send(cluster.clients[0], "PUT", "acl/policy", {"Name": "linked"})
        yield cluster.clients[0]


def create(agent: Agent, kind: str) -> str:
    stored = send(agent, "PUT", f"acl/{kind}", OBJECTS[kind])
    return f"acl/{kind}/{stored.get('AccessorID') or stored.get('ID') or stored['Name']}"


def check_conditions(agent: Agent, path: str) -> None:
    old = send(agent, "GET", path)
    target = f"{path}?cas={old['ModifyIndex']}"
    with background() as pool:
        writes = [pool.submit(call, agent, "PUT", target, old | {"Description": str(number)}) for number in range(8)]
        statuses = [each.result()[0] for each in writes]
    assert sorted(statuses) == [200] + [409] * 7, path
    assert [call(agent, *each)[0] for each in (("DELETE", target), ("PUT", f"{path}?cas=0", old))] == [409, 409]
    assert call(agent, "PUT", f"{path}?cas=x", old)[0] == 400
    assert call(agent, "PUT", target, old, token="")[0] == 403
    new = send(agent, "GET", path)
    assert new["Description"] == str(statuses.index(200))
    send(agent, "DELETE", f"{path}?cas={new['ModifyIndex']}")
    assert call(agent, "PUT", f"{path}?cas={new['ModifyIndex']}", new)[0] != 200
    assert not succeeds(agent, "GET", path, MANAGEMENT)


def test_only_one_of_several_writes_with_the_same_index_succeeds(client: Agent) -> None:
    send(client, "PUT", "acl/auth-method?cas=0", METHOD)
    for kind in OBJECTS:
        check_conditions(client, create(client, kind))


@pytest.mark.parametrize("replicates", ["true", "false"])
def test_secondary_datacenter_accepts_its_own_indexes(tmp_path: Path, replicates: str) -> None:
    flags = ("-server", "-bootstrap", *FLAGS, '-hcl=primary_datacenter = "dc1"')
    replication = f'-hcl=acl {{ enable_token_replication = {replicates} tokens {{ replication = "{MANAGEMENT}" }} }}'
    with run_agent(tmp_path, "s1", *flags) as primary:
        linked = send(primary, "PUT", "acl/policy", {"Name": "linked"})
        paths = [create(primary, kind) for kind in ("policy", "role", "token")]
        send(primary, "DELETE", f"acl/policy/{linked['ID']}")
        with run_agent(tmp_path, "s2", *flags, "-datacenter=dc2", f"-retry-join-wan={primary.address}", replication) as secondary:
            for path in paths:
                until(partial(succeeds, secondary, "GET", path, MANAGEMENT), "the copy")
                check_conditions(secondary, path)


def test_update_does_not_restore_a_policy_that_was_just_removed(client: Agent, monkeypatch: pytest.MonkeyPatch) -> None:
    path = create(client, "token")
    put = Client.put

    def revoke_first(*arguments: Any) -> Any:
        monkeypatch.undo()
        send(client, "PUT", path, {})
        return put(*arguments)

    monkeypatch.setattr(Client, "put", revoke_first)
    token = Operator(client, MANAGEMENT).read("acl", "token", "update", f"-id={path.rpartition('/')[2]}", "-description=new")
    assert (token["Description"], token.get("Policies")) == ("new", None)


def test_update_works_with_an_agent_that_rejects_the_condition(fake_agent: FakeAgent) -> None:
    policy = {"ID": MANAGEMENT, "Name": "p", "Description": "", "Rules": "", "ModifyIndex": 7}
    path = f"/v1/acl/policy/{MANAGEMENT}"
    fake_agent.set_response(f"GET {path}", policy)
    # This is the response of release 0.7.0.
    fake_agent.set_response(f"PUT {path}?cas=7", b"This request does not support the condition ?cas, and was not executed", 400)
    fake_agent.set_response(f"PUT {path}", policy)
    assert fake_agent.run("acl", "policy", "update", f"-id={MANAGEMENT}", "-description=new", "-format=json").code == 0
    assert fake_agent.request_lines[-1] == f"PUT {path}"
