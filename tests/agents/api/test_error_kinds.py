"""Names that a client chooses never decide how an error is handled, on any way to the leader."""

import codecs
import json
from collections.abc import Iterator
from typing import Final
from urllib.parse import quote

import pytest

from tests.framework.agents import Agent, Cluster, run_agent, running
from tests.framework.waiting import until
from tests.unit.base.error_samples import ERROR_TEXTS

ACL: Final = '-hcl=acl { enabled = true default_policy = "allow" tokens { master = "root" } }'
FLAGS: Final = (ACL, '-hcl=disable_coordinates = true primary_datacenter = "dc1"', "-log-level=info")
UNKNOWN_ID: Final = "aaaaaaaa-2222-3333-4444-555555555555"
ROUTES: Final = ("leader", "follower", "client", "other datacenter")
USUAL_TEXTS: Final = ("No cluster leader", "Permission denied", "ACL not found", "Query not found", "RPC rate limit exceeded")

Outcomes = list[tuple[int, str]]


def list_requests(name: str) -> list[tuple[str, str, object]]:
    """Return requests that fail or change nothing, with `name` in a place that the client controls."""
    node, path = {"Node": "external", "Address": "10.0.0.1"}, quote(name, safe="")
    return [
        ("PUT", "session/create?dc=dc1", {"Node": "s1", "Checks": [name]}),
        ("PUT", "session/create?dc=dc1", {"Node": name}),
        ("PUT", "session/create?dc=dc1", {"Node": "s1", "Behavior": name}),
        ("PUT", "catalog/register?dc=dc1", {**node, "Datacenter": "dc1", "Check": {"Name": "c", "Node": name}}),
        ("PUT", "catalog/register?dc=dc1", {**node, "Datacenter": "dc1", "Check": {"Name": "c", "ServiceID": name}}),
        ("PUT", "catalog/deregister?dc=dc1", {"Datacenter": "dc1", "Node": "s1", "ServiceID": name}),
        ("PUT", f"kv/{path}?dc=dc1&acquire={UNKNOWN_ID}", b"value"),
        ("PUT", f"kv/key?dc=dc1&acquire={path}", b"value"),
        ("PUT", "txn?dc=dc1", [{"KV": {"Verb": "check-index", "Key": name, "Index": 1}}, {"KV": {"Verb": "set", "Key": "a"}}]),
        ("POST", "query?dc=dc1", {"Name": "q", "Service": {"Service": "web"}, "Template": {"Type": name}}),
        ("GET", f"query/{path}/execute?dc=dc1", None),
        ("PUT", "acl/token?dc=dc1", {"Policies": [{"Name": name}]}),
        ("PUT", "acl/binding-rule?dc=dc1", {"AuthMethod": name, "BindType": "role", "BindName": "a"}),
        ("PUT", "config?dc=dc1", {"Kind": "service-resolver", "Name": "web", "DefaultSubset": name}),
        ("PUT", "config?dc=dc1", {"Kind": "service-splitter", "Name": name, "Splits": [{"Weight": 100}]}),
        ("DELETE", f"operator/raft/peer?dc=dc1&id={path}", None),
        ("GET", f"catalog/nodes?dc={path}", None),
    ]


@pytest.fixture(scope="module")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Agent]]:
    with running(Cluster(tmp_path_factory.mktemp("dc1"), 2, clients=1, flags=FLAGS)) as cluster:
        leader, (follower,) = cluster.leader(), cluster.followers()
        flags = ("-server", "-bootstrap", "-datacenter=dc2", f"-retry-join-wan={leader.address}", *FLAGS[1:])
        with run_agent(tmp_path_factory.mktemp("dc2"), "remote", *flags) as remote:
            until(lambda: remote.http("GET", "/v1/health/node/s1?dc=dc1"), "the way to the first datacenter")
            yield dict(zip(ROUTES, (leader, follower, cluster.clients[0], remote), strict=True))


def count_entries(leader: Agent) -> int:
    return int(leader.http("GET", "/v1/agent/self?token=root")["Stats"]["raft"]["last_log_index"])


def send_requests(agent: Agent, leader: Agent, name: str) -> tuple[Outcomes, int]:
    """Return the status and the text of each response, without the name, and the number of new log entries."""
    quoted = json.dumps(name)[1:-1]
    outcomes, entries = [], count_entries(leader)
    for method, path, body in list_requests(name):
        status, _, data = agent.status_of(method, f"/v1/{path}&token=root", body)
        outcomes.append((status, data.decode()))
    for form in (json.dumps(quoted)[1:-1], quoted, name, quoted.lower(), name.lower()):
        outcomes = [(status, text.replace(form, "NAME")) for status, text in outcomes]
    return outcomes, count_entries(leader) - entries


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(
    "text", [each if each in USUAL_TEXTS else pytest.param(each, marks=pytest.mark.long) for each in ERROR_TEXTS]
)
def test_text_of_an_error_is_a_harmless_name(agents: dict[str, Agent], route: str, text: str) -> None:
    # This name has the same length and punctuation, so the same validations apply to it.
    harmless = codecs.encode(text, "rot13")
    # The leader's own tasks also write entries, but not during each attempt.
    for _ in range(5):
        expected, expected_entries = send_requests(agents[route], agents["leader"], harmless)
        outcomes, entries = send_requests(agents[route], agents["leader"], text)
        # A response may have the text in its own words too, such as that for an unknown query.
        assert outcomes == [(status, each.replace(text, "NAME").replace(text.lower(), "NAME")) for status, each in expected]
        if entries == expected_entries:
            break
    assert entries == expected_entries
