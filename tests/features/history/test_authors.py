"""Authors of changes, as the recorders of followers and client agents see them."""

import json
import shlex
import urllib.request
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

from discovery.acl.identity import ANONYMOUS_ACCESSOR
from tests.framework.agents import HTTP_PORT, Agent, Cluster, background, run_agent, running
from tests.framework.command_line import Result, run_in_process
from tests.framework.features.ranges import RangeCluster, run_ranges
from tests.framework.operations.acls import MANAGEMENT
from tests.framework.operations.datacenters import ACL as REPLICATED_ACL
from tests.framework.operations.datacenters import create_servers, run_datacenters
from tests.framework.waiting import until

HISTORY: Final = '-hcl=history { retention = "1d" kv_prefixes = ["k/"] }'
NO_ACL_READ: Final = "0b1c2d3e-7b3c-4d58-9e21-0c4b8f7a6d13"
READ_ALL: Final = " ".join(f'{name}_prefix "" {{ policy = "read" }}' for name in ("node", "service", "key"))
TOKENS: Final = f'initial_management = "{MANAGEMENT}" agent = "{MANAGEMENT}"'
ACL: Final = f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ {TOKENS} }} }}'

Author = tuple[str, str, str] | None


def send(agent: Agent, method: str, path: str, body: object = None, token: str = MANAGEMENT) -> Any:
    return agent.http(method, f"/v1/{path}{'&' if '?' in path else '?'}token={token}", body)


class User:
    """Token that may do everything."""

    def __init__(self, agent: Agent, description: str) -> None:
        self.token = send(agent, "PUT", "acl/token", {"Description": description, "Policies": [{"Name": "global-management"}]})
        self.send = partial(send, token=self.token["SecretID"])

    def at(self, agent: str) -> Author:
        return self.token["AccessorID"], self.token["Description"], agent

    def put_directly(self, agent: Agent, key: str) -> None:
        """Write a key on the fast path, which takes no parameters."""
        url, headers = f"http://{agent.address}:{HTTP_PORT}/v1/kv/{key}", {"X-Consul-Token": self.token["SecretID"]}
        urllib.request.urlopen(urllib.request.Request(url, b"1", headers, method="PUT")).close()


def read(agent: Agent, query: str, *fields: str, token: str = MANAGEMENT) -> list[tuple[Any, ...]]:
    """Return some fields and the author of each row, oldest first."""
    rows = send(agent, "GET", f"history/{query}&limit=1000", token=token)["Rows"][::-1]
    return [(*(row[name] for name in fields), tuple(row["Author"].values()) if "Author" in row else None) for row in rows]


def expect(agents: list[Agent], query: str, fields: tuple[str, ...], rows: list[tuple[Any, ...]]) -> None:
    for agent in agents:
        until(partial(lambda agent: len(read(agent, query)) >= len(rows), agent), f"{len(rows)} rows at {agent.name}")
        assert read(agent, query, *fields) == rows, agent.name


def wait_for_recorders(agents: list[Agent]) -> None:
    """Wait until each recorder follows the changes. Before, it would find a key without its author."""
    for agent in agents:

        def follows(agent: Agent = agent) -> bool:
            send(agent, "DELETE", "kv/k/probe")
            send(agent, "PUT", "kv/k/probe", b"1")
            return any(author for (author,) in read(agent, "kv?key=k/probe"))

        until(follows, f"the recorder of {agent.name}")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Cluster in which all agents record. The recorder of c2 lacks `acl:read`."""
    created = Cluster(tmp_path_factory.mktemp("authors"), 3, clients=2, flags=[ACL, HISTORY])
    created.clients[1].flags += (f'-hcl=acl {{ tokens {{ history = "{NO_ACL_READ}" }} }}',)
    with running(created):
        first = created.servers[0]
        send(first, "PUT", "acl/policy", {"Name": "read", "Rules": f'{READ_ALL} operator = "read"'})
        send(first, "PUT", "acl/token", {"SecretID": NO_ACL_READ, "Policies": [{"Name": "read"}]})
        wait_for_recorders(created.agents[:-1])
        yield created


def test_concurrent_writes_have_their_own_authors(cluster: Cluster) -> None:
    users = [User(cluster.servers[0], name) for name in ("ann", "bob", "eve")]
    writes = {f"k/many/{agent.name}/{number}": (agent, users[number % 3]) for agent in cluster.agents for number in range(6)}
    with background() as clients:
        results = [clients.submit(user.put_directly, agent, key) for key, (agent, user) in writes.items()]
    for result in results:
        result.result()
    for recorder in cluster.agents[:-1]:
        rows = partial(read, recorder, "kv?prefix=k/many/", "Key")
        until(lambda: len(rows()) == len(writes), "all rows")  # noqa: B023
        assert dict(rows()) == {key: user.at(agent.name) for key, (agent, user) in writes.items()}


def test_each_kind_of_write_names_the_token_as_it_was(cluster: Cluster) -> None:
    client, follower, recorders = cluster.clients[0], cluster.followers()[0], cluster.agents[:-1]
    ann, bob, rows = User(client, "ann"), User(client, "bob"), list[tuple[Any, ...]]()

    def check(action: str, author: Author) -> None:
        rows.append((action, author))
        expect(recorders, "kv?key=k/kinds/a", ("Action",), rows)

    ann.send(client, "PUT", "txn", [{"KV": {"Verb": "set", "Key": "k/kinds/a", "Value": "MQ=="}}])
    check("created", ann.at("c1"))
    assert bob.send(client, "PUT", "kv/k/kinds/a?cas=1", b"2") is False
    ann.token = send(client, "PUT", f"acl/token/{ann.token['AccessorID']}", {**ann.token, "Description": "anna"})
    ann.send(follower, "DELETE", "kv/k/kinds/?recurse")
    check("deleted", ann.at(follower.name))
    session = ann.send(client, "PUT", "session/create", {"Behavior": "delete"})["ID"]
    ann.send(client, "PUT", f"kv/k/kinds/a?acquire={session}", b"3")
    check("created", ann.at("c1"))
    bob.send(client, "PUT", f"session/destroy/{session}")
    send(client, "DELETE", f"acl/token/{bob.token['AccessorID']}")
    check("deleted", bob.at("c1"))

    session = ann.send(client, "PUT", "session/create", {"Behavior": "delete", "TTL": "10s"})["ID"]
    ann.send(client, "PUT", f"kv/k/expiring?acquire={session}", b"1")
    until(lambda: len(read(client, "kv?key=k/expiring")) == 2, "the end of the session", 60)
    assert read(client, "kv?key=k/expiring", "Action") == [("created", ann.at("c1")), ("deleted", None)]


def test_maintenance_names_who_has_switched_it(cluster: Cluster) -> None:
    client, server, recorders = cluster.clients[0], cluster.servers[0], cluster.agents[:-1]
    ann, bob = User(client, "ann"), User(client, "bob")
    send(client, "PUT", "agent/service/register", {"Name": "web"})
    ann.send(client, "PUT", "agent/service/maintenance/web?enable=true")
    bob.send(client, "PUT", "agent/service/maintenance/web?enable=false")
    bob.send(server, "PUT", "agent-command/c1", {"Action": "enable-maintenance", "ServiceID": "web"})
    send(client, "PUT", "agent/service/deregister/web")
    rows = [("created", ann.at("c1")), ("deleted", bob.at("c1")), ("created", bob.at("s1")), ("deleted", None)]
    expect(recorders, "checks?service=web", ("Action",), rows)

    forged = {"ReceivedBy": "other", "SwitchedBy": bob.token["SecretID"]}
    node = {"Node": "far", "Address": "10.0.0.1", "Checks": [{"CheckID": "_node_maintenance"}, {"CheckID": "plain"}]}
    ann.send(server, "PUT", "catalog/register", node | forged)
    expect(recorders, "checks?node=far", ("CheckID",), [("_node_maintenance", ann.at("s1")), ("plain", ann.at("s1"))])
    assert read(server, "checks?node=far&maintenance", "CheckID") == [("_node_maintenance", ann.at("s1"))]
    for path in server.data_dir.rglob("history.db*"):
        assert ann.token["SecretID"].encode() not in path.read_bytes()


def test_objects_have_rows_without_content(cluster: Cluster) -> None:
    client, recorders = cluster.clients[0], cluster.agents[:-1]
    ann = User(client, "ann")
    by_ann = ann.at("c1")
    for protocol in ("http", "http", "grpc"):
        ann.send(client, "PUT", "config", {"Kind": "service-defaults", "Name": "db", "Protocol": protocol})
    for source in ("web", "api"):
        ann.send(client, "PUT", f"connect/intentions/exact?source={source}&destination=db", {"Action": "deny"})
    ann.send(client, "DELETE", "config/service-intentions/db")
    policy = ann.send(client, "PUT", "acl/policy", {"Name": "db"})
    ann.send(client, "PUT", "acl/role", {"Name": "db"})
    ann.send(client, "DELETE", f"acl/policy/{policy['ID']}")
    entries = [("service-defaults", "", "created"), ("service-defaults", "", "modified")]
    intentions = [
        *[("service-intentions", "", "created"), ("intention", "web", "created")],
        *[("service-intentions", "", "modified"), ("intention", "api", "created")],
        *[("service-intentions", "", "deleted"), ("intention", "web", "deleted"), ("intention", "api", "deleted")],
    ]
    acl = [("policy", "", "created"), ("role", "", "created"), ("policy", "", "deleted")]
    fields = ("Kind", "Source", "Action")
    expect(recorders, "objects?name=db", fields, [(*row, by_ann) for row in (*entries, *intentions, *acl)])
    assert read(client, "objects?name=db", *fields, token=NO_ACL_READ) == [(*row, None) for row in (*entries, *intentions)]

    for name in ("cache", "Cache"):
        ann.send(client, "PUT", "config", {"Kind": "service-defaults", "Name": name})
    expect(recorders, "objects?name=CACHE", ("Name",), [("cache", by_ann), ("Cache", by_ann)])

    token = ann.send(client, "PUT", "acl/token", {})
    expect(recorders, f"objects?kind=token&name={token['AccessorID']}", ("Action",), [("created", by_ann)])
    assert token["SecretID"] not in json.dumps(send(client, "GET", "history/objects"))
    for command in ("objects", "all"):
        shown = run_in_process("history", command, f"-token={MANAGEMENT}", address=f"{client.address}:{HTTP_PORT}")
        line = next(line for line in shown.out.splitlines() if "intention api => db" in line)
        assert line.split()[1:4] == [ann.token["AccessorID"], "(ann)", "c1"]


def report(agent: Agent, accessor: str, *flags: str, token: str = MANAGEMENT) -> Result:
    arguments = ("history", "all", f"-accessor={accessor}", f"-token={token}", *flags)
    return run_in_process(*arguments, address=f"{agent.address}:{HTTP_PORT}")


def list_remaining(agent: Agent, accessor: str) -> dict[str, dict[str, str]]:
    return {each["Item"]: each for each in json.loads(report(agent, accessor, "-format=json").out)["Remaining"]}


def test_leaked_token_is_traced_after_its_deletion_and_each_removal_works(cluster: Cluster) -> None:
    client, server = cluster.clients[0], cluster.servers[0]
    thief, owner = User(client, "thief"), User(client, "owner")
    accessor, hostile = thief.token["AccessorID"], "-x 'a'; $(b)"
    for name in ("own", "changed", "resting"):
        owner.send(client, "PUT", "agent/service/register", {"Name": "shop", "ID": name})
    owner.send(client, "PUT", "agent/service/maintenance/resting?enable=true")
    owner.send(client, "POST", "query", {"Name": "own", "Service": {"Service": "shop"}})
    owner.send(client, "PUT", "session/create", {})
    for name in ("evil", "changed", "resting", "reused"):
        thief.send(client, "PUT", "agent/service/register", {"Name": "shop", "ID": name, "Address": "192.0.2.6", "Port": 80})
    send(client, "PUT", "agent/service/deregister/reused")
    owner.send(client, "PUT", "agent/service/register", {"Name": "shop", "ID": "reused"})
    thief.send(client, "PUT", "agent/check/register", {"Name": "spy", "TTL": "1h", "ServiceID": "own"})
    owner.send(client, "PUT", "agent/check/pass/spy")
    thief.send(client, "PUT", "agent/service/maintenance/own?enable=true")
    thief.send(server, "PUT", "catalog/register", {"Node": "Lair", "Address": "192.0.2.7", "Check": {"CheckID": "c"}})
    tokens = [thief.token]
    for _ in range(2):
        tokens.append(send(server, "PUT", f"acl/token/{accessor}/clone", {}, tokens[-1]["SecretID"]))
    child = partial(send, server, token=tokens[-1]["SecretID"])
    child("PUT", "txn", [{"Service": {"Verb": "set", "Node": "Lair", "Service": {"ID": hostile, "Service": "shop"}}}])
    session, ended = (child("PUT", "session/create", {})["ID"] for _ in range(2))
    child("PUT", f"session/destroy/{ended}")
    child("PUT", f"kv/unrecorded/lock?acquire={session}", b"1")
    child("PUT", "kv/k/planted", b"1")
    child("PUT", "acl/policy", {"Name": "planted"})
    child("PUT", "config", {"Kind": "service-defaults", "Name": "planted"})
    unnamed = child("POST", "query", {"Session": session, "Service": {"Service": "shop"}})["ID"]
    child("POST", "query", {"Name": "planted", "Service": {"Service": "shop"}})
    assert f"The token {accessor} still works" in report(client, accessor).out
    send(server, "DELETE", f"acl/token/{accessor}")

    modified = {"instance changed on c1", "instance resting on c1"}
    created = {
        *("instance evil on c1", f"instance {hostile} on lair", "node lair", "check c on lair", "check spy on c1"),
        *("check _service_maintenance:own on c1", f"session {session[:13]}", f"unnamed-query {unnamed[:13]}", "query planted"),
        *("key k/planted", "policy planted", "service-defaults planted", *(f"token {each['AccessorID']}" for each in tokens[1:])),
    }
    for agent in (client, server):
        until(partial(lambda agent: list_remaining(agent, accessor).keys() >= created | modified, agent), "all items")
        actions = {item: each["Action"] for item, each in list_remaining(agent, accessor).items()}
        assert actions == dict.fromkeys(created, "created") | dict.fromkeys(modified, "modified")
    shown = report(server, accessor).out
    assert "shop at 192.0.2.6:80" in shown
    assert "locks unrecorded/lock" in shown
    assert "Keys are listed only under the history.kv_prefixes of s1" in shown
    assert read(server, "checks?service=shop&service-id=own", "CheckID", "Action")[:2] == [
        ("spy", "created", thief.at("c1")),
        ("spy", "modified", None),
    ]
    for path in server.data_dir.rglob("history.db*"):
        assert not [secret for secret in (session, unnamed, thief.token["SecretID"]) if secret.encode() in path.read_bytes()]

    for item, each in list_remaining(server, accessor).items():
        if item in created:
            match shlex.split(each["Removal"].removeprefix("On that node: ")):
                case ["discovery", *words]:
                    address, variables = f"{server.address}:{HTTP_PORT}", {"CONSUL_HTTP_TOKEN": MANAGEMENT}
                    assert run_in_process(*words, address=address, variables=variables).code == 0, words
                case [method, target, *body]:
                    send(client, method, target.removeprefix("/v1/"), json.loads(body[0]) if body else None)
    until(lambda: list_remaining(server, accessor).keys() == modified, "the removal of all that was created")
    assert send(server, "GET", "kv/_dismissed/c1/evil"), "without this key, the agent would register the instance again"


def test_check_stays_listed_when_it_is_synced_again_with_its_instance(cluster: Cluster) -> None:
    """The requests are those of an agent whose instance was missing from the catalog."""
    server = cluster.servers[0]
    thief, owner = User(server, "thief"), User(server, "owner")
    node = {"Node": "synced", "Address": "10.0.0.1"}
    send(server, "PUT", "catalog/register", node)
    for name, creator in (("a", owner), ("b", thief)):
        instance, own = node | {"Service": {"Service": name}}, {"CheckID": f"own-{name}", "ServiceID": name}
        added = {"CheckID": f"added-{name}", "ServiceID": name}
        creator.send(server, "PUT", "catalog/register", instance | {"Check": own})
        thief.send(server, "PUT", "catalog/register", node | {"Check": added})
        send(server, "PUT", "catalog/deregister", {"Node": "synced", "ServiceID": name})
        owner.send(server, "PUT", "catalog/register", instance | {"Checks": [own, added]})
    until(lambda: len(read(server, "checks?node=synced")) == 12, "all rows")
    assert list_remaining(server, thief.token["AccessorID"]).keys() == {"check added-a on synced", "check added-b on synced"}


@pytest.mark.parametrize("kind", ["policy", "role"])
def test_renamed_object_is_listed_under_its_current_name(cluster: Cluster, kind: str) -> None:
    server = cluster.servers[0]
    thief = User(server, "thief")
    kept, gone = (thief.send(server, "PUT", f"acl/{kind}", {"Name": name})["ID"] for name in ("first", "brief"))
    changed = send(server, "PUT", f"acl/{kind}", {"Name": "ours"})["ID"]
    thief.send(server, "PUT", f"acl/{kind}/{changed}", {"Name": "ours", "Description": "changed"})
    for each, name in ((kept, "second"), (gone, "gone"), (changed, "still-ours")):
        send(server, "PUT", f"acl/{kind}/{each}", {"Name": name})
    send(server, "DELETE", f"acl/{kind}/{gone}")
    until(lambda: len(read(server, f"objects?kind={kind}&name=gone")) == 2, "all rows")
    remaining = list_remaining(server, thief.token["AccessorID"])
    assert {item: each["Removal"] for item, each in remaining.items()} == {
        f"{kind} second": f"discovery acl {kind} delete -name=second",
        f"{kind} ours": "",
    }
    assert "renamed" in remaining[f"{kind} ours"]["Details"]


def test_report_refuses_to_show_an_empty_list_for_an_error(cluster: Cluster) -> None:
    server, ann = cluster.servers[0], User(cluster.servers[0], "ann")
    accessor, secret = ann.token["AccessorID"], ann.token["SecretID"]
    results = {f"Use -accessor={accessor}": report(server, secret), "acl:read": report(server, accessor, token=NO_ACL_READ)}
    send(server, "DELETE", f"acl/token/{accessor}")
    results["neither a current token nor one in the history"] = report(server, secret)
    for text, result in results.items():
        assert (result.code, result.out) == (1, "")
        assert text in result.err
        assert secret not in result.err
    until(lambda: report(server, accessor.upper()).code == 0, "the rows of the token")
    assert "No creator is recorded for" in report(server, accessor).out
    assert "permission_denied" in until(lambda: report(cluster.clients[1], ANONYMOUS_ACCESSOR).out, "a gap")


def test_queries_and_sessions_have_rows_for_those_who_may_read_them(cluster: Cluster) -> None:
    client, recorders = cluster.clients[0], cluster.agents[:-1]
    ann, bob = User(client, "ann"), User(client, "bob")
    ann.send(client, "PUT", "catalog/register", {"Node": "brief", "Address": "10.0.0.1"})
    session = ann.send(client, "PUT", "session/create", {"Node": "brief", "NodeChecks": []})["ID"]
    query = {"Name": "blue", "Session": session, "Token": ann.token["SecretID"], "Service": {"Service": "web"}}
    query_id = ann.send(client, "POST", "query", query)["ID"]
    bob.send(client, "PUT", f"query/{query_id}", query | {"Service": {"Service": "api"}})
    bob.send(client, "PUT", f"query/{query_id}", query | {"Name": "green"})
    ann.send(client, "POST", "query", query | {"Name": ""})
    bob.send(client, "PUT", "catalog/deregister", {"Node": "brief"})
    by_ann, by_bob = ann.at("c1"), bob.at("c1")
    expect(recorders, "objects?name=blue", ("Action",), [("created", by_ann), ("modified", by_bob), ("deleted", by_bob)])
    expect(recorders, "objects?name=green", ("Action",), [("created", by_bob), ("deleted", by_bob)])
    expect(recorders, f"objects?kind=session&name={session[:13]}", ("Action",), [("created", by_ann), ("deleted", by_bob)])
    assert "session" not in dict(read(client, "objects?", "Kind"))

    send(client, "PUT", "acl/policy", {"Name": "green", "Rules": 'query "green" { policy = "read" } mesh = "read"'})
    reader = send(client, "PUT", "acl/token", {"Policies": [{"Name": "green"}]})["SecretID"]
    rows = [
        row
        for kind in ("query", "unnamed-query", "session")
        for row in read(client, f"objects?kind={kind}", "Name", token=reader)
    ]
    assert rows == [("green", None)] * 2


def test_authors_need_acl_read(cluster: Cluster) -> None:
    server, limited = cluster.servers[0], cluster.clients[1]
    until(lambda: read(limited, "kv?key=k/probe"), "the recorder without acl:read")
    send(server, "PUT", "kv/k/hidden", b"1")
    send(server, "PUT", "catalog/register", {"Node": "hidden", "Address": "10.0.0.1", "Check": {"CheckID": "_node_maintenance"}})
    for query in ("kv?key=k/hidden", "checks?node=hidden", "catalog?node=hidden"):
        expect([limited], query, ("Action",), [("created", None)])
        assert until(partial(read, server, query), "the row") != [(None,)]
        assert read(server, query, token=NO_ACL_READ) == [(None,)]
    assert read(limited, "objects?") == []
    until(
        lambda: ("permission_denied", ["objects"], None) in read(limited, "gaps?", "Reason", "Tables"), "the gap of the objects"
    )


def test_without_acls_only_the_agent_is_known(tmp_path: Path) -> None:
    with run_agent(tmp_path, "solo", "-server", "-bootstrap", HISTORY) as agent:
        wait_for_recorders([agent])
        agent.put("k/a", b"1")
        expect([agent], "kv?key=k/a", (), [(("", "", "solo"),)])


def test_all_changes_are_shown_without_blocked_objects(tmp_path: Path) -> None:
    blocked = '-hcl=http_config { block_endpoints = ["/v1/acl"] }'
    with run_agent(tmp_path, "solo", "-server", "-bootstrap", HISTORY, blocked) as agent:
        wait_for_recorders([agent])
        assert agent.status_of("GET", "/v1/history/objects")[0] == 403
        shown = run_in_process("history", "all", address=f"{agent.address}:{HTTP_PORT}")
        assert "key k/probe" in shown.out
        assert "the agent blocks /v1/history/objects" in shown.err


def test_other_datacenter_is_named_and_copies_have_no_author(tmp_path: Path) -> None:
    with run_datacenters(*create_servers(tmp_path, REPLICATED_ACL, HISTORY)) as (primary, secondary):
        wait_for_recorders([primary])
        ann = User(secondary, "ann")
        ann.send(secondary, "PUT", "kv/k/far?dc=dc1", b"1")
        expect([primary], "kv?key=k/far", (), [(ann.at("s2.dc2"),)])
        policy = ann.send(secondary, "PUT", "acl/policy", {"Name": "far", "Rules": 'key "k/open" { policy = "write" }'})
        ann.send(secondary, "PUT", "config", {"Kind": "service-defaults", "Name": "far"})
        expect([primary], "objects?name=far", (), [(ann.at("s2.dc2"),)] * 2)
        expect([secondary], "objects?name=far", (), [(None,)] * 2)
        send(primary, "PUT", f"acl/token/{ANONYMOUS_ACCESSOR}", {"Description": "no token", "Policies": [{"ID": policy["ID"]}]})
        primary.put("k/open", b"1")
        expect([primary], "kv?key=k/open", (), [((ANONYMOUS_ACCESSOR, "no token", "s1"),)])


def test_ranged_keys_have_authors(tmp_path: Path) -> None:
    flags = [ACL, f'-hcl=acl {{ tokens {{ default = "{MANAGEMENT}" }} }}', HISTORY]
    with run_ranges(RangeCluster(tmp_path, 3, clients=1, flags=flags), "k/r/") as cluster:
        client, ann = cluster.clients[0], User(cluster.clients[0], "ann")
        recorders = [cluster.servers[0], client]
        send(client, "PUT", "kv/k/r/probe", b"1")
        for agent in recorders:
            until(partial(read, agent, "kv?key=k/r/probe"), "the recorder of the range")
        ann.put_directly(client, "k/r/a")
        session = ann.send(client, "PUT", "session/create", {})["ID"]
        ann.send(cluster.servers[1], "PUT", f"kv/k/r/b?acquire={session}", b"1")
        rows = [("k/r/a", ann.at("c1")), ("k/r/b", ann.at("s2"))]
        for key, author in rows:
            expect(recorders, f"kv?key={key}", (), [(author,)])
        ann.send(client, "DELETE", "kv/k/?recurse")
        expect(recorders, "kv?key=k/r/a", (), [(ann.at("c1"),)] * 2)
