"""DNS and HTTP on a client agent answer from the same records, also while the servers are down or have lost their data."""

import random
import shutil
import signal
import uuid

import pytest
from dnslib import RCODE

from discovery.model.semaphores import SEMAPHORE_FLAGS
from discovery.transport.rpc.lookup_forwarder import LookupForwarder
from tests.agents.outages.lookups import resolve, wait_for
from tests.framework.agents import SEEDS, Cluster, running
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

STALE = '-hcl=dns_config { serve_stale_for = "72h" }'
READ_ALL = 'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'
FIRST, SECOND, APP = (f"{digit * 8}-7b3c-4d58-9e21-0c4b8f7a6d13" for digit in "123")
TOKENS = f'initial_management = "root" agent = "root" default = "root" dns = "{FIRST}"'
ACL = f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ {TOKENS} }} }}'
ADDRESSES = {"a": "192.0.2.1", "b": "192.0.2.2"}


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request):
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def put_instance(server, node, status="passing", name="pg", **service):
    check = {"CheckID": name, "ServiceID": name, "Status": status}
    body = {"Node": node, "Address": ADDRESSES[node], "Service": {"ID": name, "Service": name, **service}, "Check": check}
    server.http("PUT", "/v1/catalog/register", body)


def create_token(server, secret, rules=READ_ALL):
    server.http("PUT", "/v1/acl/policy", {"Name": secret, "Rules": rules})
    return server.http("PUT", "/v1/acl/token", {"SecretID": secret, "Policies": [{"Name": secret}]})


def read_addresses(agent, path):
    return {each["Node"]["Address"] for each in agent.http("GET", f"/v1/health/service/{path}")}


def wipe(server, client):
    server.kill()
    shutil.rmtree(server.data_dir)
    server.start().ready()
    until(lambda: client.status_of("PUT", "/v1/kv/other", b"")[0] == 200, "the client to reach the new cluster", 120)


def restart(client):
    client.signal(signal.SIGTERM)
    client.wait()
    client.start()
    until(lambda: client.status_of("GET", "/"), "the listeners")


@pytest.mark.parametrize("has_acls", [False, True])
@pytest.mark.parametrize(("name", "mode"), [("pg", "&cached"), ("eu.pg", "&cached&tag=eu"), ("eu.pg", "&stale"), ("pg", "")])
def test_outage_begins_with_the_latest_instances_that_the_agent_has_seen(tmp_path, back_end, has_acls, name, mode):
    with running(Cluster(tmp_path, 1, clients=1, flags=[STALE, *[ACL] * has_acls])) as cluster:
        server, client = cluster.agents
        path = f"pg?passing{mode}" + f"&token={APP}" * has_acls
        if has_acls:
            create_token(server, FIRST)
            create_token(server, APP, f'{READ_ALL} key "app" {{ policy = "read" }}')
        put_instance(server, "a", Tags=["eu"])
        put_instance(server, "b", "critical", Tags=["eu"])
        assert resolve(client, name) == {ADDRESSES["a"]}
        back_end.sleep(20)
        restart(client)
        client.ready()
        assert read_addresses(client, path) == {ADDRESSES["a"]}
        put_instance(server, "a", "critical", Tags=["eu"])
        put_instance(server, "b", Tags=["eu"])
        until(lambda: read_addresses(client, path) == {ADDRESSES["b"]}, "the failover")
        server.kill()
        assert resolve(client, name) == {ADDRESSES["b"]}
        restart(client)
        assert resolve(client, name) == {ADDRESSES["b"]}


def test_dns_does_not_take_the_instances_of_a_token_that_sees_more_or_less(tmp_path, back_end):
    only_a = 'service_prefix "" { policy = "read" } node "a" { policy = "read" }'
    with running(Cluster(tmp_path, 1, clients=2, flags=[STALE, ACL])) as cluster:
        server, narrow, wide = cluster.agents
        create_token(server, FIRST, only_a)
        create_token(server, SECOND)
        wide.http("PUT", "/v1/agent/token/dns", {"Token": SECOND})
        put_instance(server, "a")
        put_instance(server, "b")
        expected = {narrow: {ADDRESSES["a"]}, wide: set(ADDRESSES.values())}
        assert {each: resolve(each, "pg") for each in expected} == expected
        put_instance(server, "a", Port=1)
        assert read_addresses(narrow, f"pg?cached&token={SECOND}") == expected[wide]
        assert read_addresses(wide, f"pg?cached&token={FIRST}") == expected[narrow]
        back_end.sleep(3)
        server.kill()
        assert {each: resolve(each, "pg") for each in expected} == expected


def test_dns_and_cached_reads_agree_on_own_checks_and_inherited_instances(tmp_path, back_end):
    with running(Cluster(tmp_path, 1, clients=1, flags=[STALE])) as cluster:
        server, client = cluster.agents
        client.http("PUT", "/v1/agent/service/register", {"Name": "pg", "Check": {"TTL": "100h", "Status": "passing"}})
        put_instance(server, "a")

        def expect(*addresses):
            for _ in range(6):
                assert resolve(client, "pg") == read_addresses(client, "pg?passing&cached") == set(addresses)
                back_end.sleep(1)

        expect(client.address, ADDRESSES["a"])
        before = client.http("GET", "/v1/health/service/pg?cached")
        server.kill()
        back_end.sleep(2)
        assert client.http("GET", "/v1/health/service/pg?cached") == before
        client.http("PUT", "/v1/agent/check/fail/service:pg")
        expect(ADDRESSES["a"])
        client.http("PUT", "/v1/agent/check/pass/service:pg")
        shutil.rmtree(server.data_dir)
        server.start().ready()
        until(lambda: server.http("GET", "/v1/health/service/pg?passing"), "the sync", 180)
        expect(client.address, ADDRESSES["a"])
        put_instance(server, "a", "critical")
        back_end.sleep(1)
        expect(client.address)


@pytest.mark.parametrize("narrowing", ["node-meta=rack:none", "tag=none", "filter=Service.Port==1"])
def test_narrowed_read_does_not_end_the_protection_against_a_new_cluster(tmp_path, back_end, narrowing):
    with running(Cluster(tmp_path, 1, clients=1, flags=[STALE])) as cluster:
        server, client = cluster.agents
        put_instance(server, "a")
        assert read_addresses(client, "pg") == read_addresses(client, "pg?cached") == {ADDRESSES["a"]}
        assert not read_addresses(client, f"pg?{narrowing}")
        wipe(server, client)
        for _ in range(10):
            assert client.status_of("GET", "/v1/health/service/pg")[0] == 500
            assert read_addresses(client, "pg?cached") == {ADDRESSES["a"]}
            back_end.sleep(1)


def test_new_cluster_does_not_empty_reads_that_had_contents(tmp_path):
    lost = ("kv/shop/a", "kv/shop/a?stale", "kv/shop/?recurse", "kv/shop/?keys", "catalog/service/pg", "health/checks/pg")
    with running(Cluster(tmp_path, 1, clients=1, flags=[STALE])) as cluster:
        server, client = cluster.agents

        def read_all(*paths):
            return {client.status_of("GET", f"/v1/{path}")[0] for path in paths}

        put_instance(server, "a")
        for key in ("shop/a", "deleted"):
            client.http("PUT", f"/v1/kv/{key}", b"1")
        assert read_all(*lost, "kv/deleted") == {200}
        client.http("DELETE", "/v1/kv/deleted")
        assert read_all("kv/deleted") == {404}
        wipe(server, client)
        assert read_all(*lost) == {500}
        assert read_all("kv/deleted", "kv/new", "kv/new/?recurse") == {404}
        for key in ("new", "shop/a"):
            assert client.http("PUT", f"/v1/kv/{key}?cas=0", b"1") is True
            assert read_all(f"kv/{key}") == {200}
            client.http("DELETE", f"/v1/kv/{key}")
            assert read_all(f"kv/{key}") == {404}


@pytest.mark.parametrize(
    ("service", "noisy", "change", "is_kept"),
    [
        ({"IgnoreCheckIDs": ["noisy"]}, "critical", "fail/noisy", True),
        ({"IgnoreCheckIDs": ["noisy"]}, "passing", "fail/noisy", True),
        ({"IgnoreCheckIDs": ["noisy"]}, "critical", "fail/main", False),
        ({}, "passing", "warn/main", True),
        ({"OnlyPassing": True}, "passing", "warn/main", False),
    ],
)
def test_prepared_query_keeps_its_own_rule_during_an_outage(tmp_path, service, noisy, change, is_kept):
    with running(Cluster(tmp_path, 1, clients=1, flags=[STALE])) as cluster:
        server, client = cluster.agents
        checks = [{"CheckID": name, "TTL": "100h", "Status": status} for name, status in (("main", "passing"), ("noisy", noisy))]
        client.http("PUT", "/v1/agent/service/register", {"Name": "pg", "Checks": checks})
        put_instance(server, "a")
        ignored = {"CheckID": "noisy", "ServiceID": "pg", "Status": noisy}
        server.http("PUT", "/v1/catalog/register", {"Node": "a", "Address": ADDRESSES["a"], "Check": ignored})
        server.http("POST", "/v1/query", {"Name": "pg", "Service": {"Service": "pg", **service}})
        assert len(client.dns("pg.query.consul").rr) == 2
        server.kill()
        client.http("PUT", f"/v1/agent/check/{change}")
        assert {str(each.rdata) for each in client.dns("pg.query.consul").rr} == {ADDRESSES["a"], *[client.address] * is_kept}


def test_read_with_merged_config_entries_does_not_delay_the_watches(tmp_path, back_end):
    with running(Cluster(tmp_path, 1, clients=1, flags=["-hcl=connect { enabled = true }"])) as cluster:
        server, client = cluster.agents
        put_instance(server, "a", name="proxy", Kind="connect-proxy", Port=1, Proxy={"DestinationServiceName": "web"})
        server.http("PUT", "/v1/config", {"Kind": "proxy-defaults", "Name": "global"})
        started = back_end.now()
        for query in ("index=1", "merge-central-config", "index=1", "stale"):
            assert client.http("GET", f"/v1/health/connect/web?{query}")
        assert back_end.now() - started < 0.4


@pytest.mark.parametrize("moment", ["before", "killed", "paused", "restarted"])
def test_new_dns_token_inherits_the_answers(tmp_path, back_end, moment):
    with running(Cluster(tmp_path, 1, clients=1, flags=[STALE, ACL])) as cluster:
        server, client = cluster.agents
        create_token(server, FIRST)
        create_token(server, SECOND, f'{READ_ALL} service "secret" {{ policy = "deny" }}')
        for name in ("pg", "secret"):
            put_instance(server, "a", name=name)
            assert resolve(client, name) == {ADDRESSES["a"]}
        # The agent has to know the operator's token during the outage.
        client.http("GET", "/v1/agent/self")
        if moment != "before":
            server.signal(signal.SIGSTOP) if moment == "paused" else server.kill()
        if moment == "restarted":
            client.flags += (f'-hcl=acl {{ tokens {{ dns = "{SECOND}" }} }}',)
            restart(client)
        else:
            client.http("PUT", "/v1/agent/token/dns", {"Token": SECOND})
        if moment == "before":
            back_end.sleep(1)
            server.kill()
        for _ in range(10):
            started = back_end.now()
            assert resolve(client, "pg") == {ADDRESSES["a"]}
            assert back_end.now() - started < 2
            back_end.sleep(1)
        assert bool(resolve(client, "secret")) == (moment != "before")
        assert (client.data_dir / "dns-answers").exists()

        server.signal(signal.SIGCONT) if moment == "paused" else server.start().ready()
        until(lambda: client.dns("secret.service.consul").header.rcode == RCODE.NXDOMAIN, "the new permissions", 60)
        server.kill()
        assert (resolve(client, "pg"), resolve(client, "secret")) == ({ADDRESSES["a"]}, set())


@pytest.mark.parametrize("is_valid", [True, False])
@pytest.mark.parametrize("name", ["pg.service.consul", "pg.query.consul", "a.node.consul"])
@pytest.mark.parametrize("revocation", [("DELETE", None), ("PUT", {"Policies": []})], ids=["deleted", "emptied"])
def test_new_dns_token_decides_if_the_old_one_is_revoked_right_after_an_outage(tmp_path, back_end, revocation, name, is_valid):
    method, body = revocation
    rng = random.Random(name)
    with running(Cluster(tmp_path, 1, clients=1, flags=[STALE, ACL])) as cluster:
        server, client = cluster.agents
        put_instance(server, "a")
        server.http("POST", "/v1/query", {"Name": "pg", "Service": {"Service": "pg"}})
        for _ in range(4):
            old_secret, secret = (str(uuid.UUID(int=rng.getrandbits(128))) for _ in range(2))
            old = create_token(server, old_secret)
            if is_valid:
                create_token(server, secret)
            client.http("PUT", "/v1/agent/token/dns", {"Token": old_secret})
            until(lambda: client.dns(name).rr, "the old token to work")
            server.signal(signal.SIGSTOP)
            client.http("PUT", "/v1/agent/token/dns", {"Token": secret})
            back_end.sleep(rng.uniform(30, 50))
            server.signal(signal.SIGCONT)
            server.http(method, f"/v1/acl/token/{old['AccessorID']}", body)
            answers = []
            for _ in range(40):
                answers.append(bool(client.dns(name).rr))
                back_end.sleep(0.1)
            assert all(answers) if is_valid else not answers[-1]


def test_rejected_new_dns_token_ends_the_answers(tmp_path):
    with running(Cluster(tmp_path, 1, clients=1, flags=[STALE, ACL])) as cluster:
        server, client = cluster.agents
        create_token(server, FIRST)
        put_instance(server, "a")
        assert resolve(client, "pg")
        client.http("PUT", "/v1/agent/token/dns", {"Token": SECOND})
        assert not resolve(client, "pg")
        server.kill()
        assert not resolve(client, "pg")


def test_short_max_stale_costs_one_small_read_per_period(tmp_path, back_end, monkeypatch):
    work, look_up = [], LookupForwarder.look_up

    def record_read(forwarder, method, request, *args):
        work.extend([request] * (method == "Health.ServiceNodes"))
        return look_up(forwarder, method, request, *args)

    monkeypatch.setattr(LookupForwarder, "look_up", record_read)
    with running(Cluster(tmp_path, 1, clients=1, flags=['-hcl=dns_config { max_stale = "1s" }'])) as cluster:
        server, client = cluster.agents

        client.http("PUT", "/v1/agent/service/register", {"Name": "web"})
        for _ in range(3):
            wait_for(client, "web", client)
        work.clear()
        for _ in range(100):
            assert resolve(client, "web") == {client.address}
            back_end.sleep(0.1)
        assert 0 < len(work) <= 10
        assert all(each.node_meta_filters for each in work)
        server.signal(signal.SIGSTOP)
        back_end.sleep(1.1)
        assert client.dns("web.service.consul").header.rcode == RCODE.SERVFAIL


@pytest.mark.parametrize("pause", ["restart", "idle"])
@pytest.mark.parametrize("is_deleted", [True, False])
def test_revoked_dns_token_gets_no_instances_from_other_tokens(tmp_path, back_end, pause, is_deleted):
    with running(Cluster(tmp_path, 1, clients=1, flags=[STALE, ACL])) as cluster:
        server, client = cluster.agents
        token = create_token(server, FIRST)
        put_instance(server, "a")
        assert resolve(client, "pg") == {ADDRESSES["a"]}
        if pause == "restart":
            restart(client)
            client.ready()
        else:
            back_end.sleep(310)
        if is_deleted:
            server.http("DELETE", f"/v1/acl/token/{token['AccessorID']}")
        else:
            rules = 'service_prefix "" { policy = "read" } node "a" { policy = "read" }'
            server.http("PUT", f"/v1/acl/policy/{token['Policies'][0]['ID']}", {"Name": FIRST, "Rules": rules})
        back_end.sleep(1)
        put_instance(server, "b")
        assert read_addresses(client, "pg?token=root") == set(ADDRESSES.values())
        server.kill()
        assert resolve(client, "pg") == (set() if is_deleted else {ADDRESSES["a"]})


@pytest.mark.parametrize(("name", "token"), [("Pg", ""), ("pg", "ignored")])
def test_dns_follows_cached_reads_with_capitals_or_a_needless_token(tmp_path, back_end, name, token):
    with running(Cluster(tmp_path, 1, clients=1, flags=[STALE])) as cluster:
        server, client = cluster.agents
        path = f"{name}?passing&cached&token={token}"
        put_instance(server, "a", name=name)
        assert resolve(client, name) == read_addresses(client, path) == {ADDRESSES["a"]}
        put_instance(server, "a", "critical", name=name)
        put_instance(server, "b", name=name)
        back_end.sleep(1)
        assert read_addresses(client, path) == {ADDRESSES["b"]}
        server.kill()
        assert resolve(client, name) == {ADDRESSES["b"]}


def test_locks_and_deleted_keys_are_not_lost(tmp_path):
    with running(Cluster(tmp_path, 1, clients=1, flags=[STALE])) as cluster:
        server, client = cluster.agents
        session = client.http("PUT", "/v1/session/create", {"Checks": []})["ID"]
        for key in (f"job/.lock?acquire={session}", f"pool/.lock?flags={SEMAPHORE_FLAGS}", "before", "after", "tree/a", "kept/a"):
            assert client.http("PUT", f"/v1/kv/{key}", b"1") is True
        client.http("DELETE", "/v1/kv/kept/b")
        paths = ("job/.lock", "pool/?recurse", "before", "after", "tree/a", "tree/?keys", "kept/?recurse")
        assert {client.status_of("GET", f"/v1/kv/{path}")[0] for path in paths} == {200}
        client.http("DELETE", "/v1/kv/before")
        wipe(server, client)
        for path in ("after", "tree/?recurse", "kept/c"):
            client.http("DELETE", f"/v1/kv/{path}")
        assert [client.status_of("GET", f"/v1/kv/{path}")[0] for path in paths] == [*[404] * 6, 500]


def test_restarted_agent_does_not_empty_a_service_that_dns_inherits(tmp_path):
    with running(Cluster(tmp_path, 1, clients=1, flags=[STALE])) as cluster:
        server, client = cluster.agents
        put_instance(server, "a")
        assert resolve(client, "pg") == {ADDRESSES["a"]}
        wipe(server, client)
        restart(client)
        client.ready()
        assert {client.status_of("GET", f"/v1/health/service/pg{mode}")[0] for mode in ("", "?stale", "?cached")} == {500}
        assert (resolve(client, "pg"), read_addresses(client, "other")) == ({ADDRESSES["a"]}, set())
        put_instance(server, "a", "critical")
        assert not read_addresses(client, "pg?passing")
        server.http("PUT", "/v1/catalog/deregister", {"Node": "a"})
        assert not read_addresses(client, "pg")


def test_scan_for_unknown_names_starts_no_subscriptions(tmp_path, back_end, monkeypatch):
    names, subscribe = [], LookupForwarder.subscribe

    def record_name(forwarder, request, *args):
        names.append(request.service_name)
        return subscribe(forwarder, request, *args)

    monkeypatch.setattr(LookupForwarder, "subscribe", record_name)
    with running(Cluster(tmp_path, 1, clients=1)) as cluster:
        for name, kinds in (*((f"scanned{number}", ("A", "AAAA")) for number in range(20)), ("polled", ("A", "AAAA") * 2)):
            for kind in kinds:
                assert cluster.clients[0].dns(f"{name}.service.consul", kind).header.rcode == RCODE.NXDOMAIN
        back_end.sleep(1)
        assert names == ["polled"]


def test_agent_without_acls_keeps_no_instances_that_the_servers_hide_from_dns(tmp_path, back_end):
    only_a = 'service_prefix "" { policy = "read" } node "a" { policy = "read" }'
    with running(Cluster(tmp_path, 1, clients=1, flags=[STALE, ACL])) as cluster:
        server, client = cluster.agents
        create_token(server, FIRST, only_a)
        client.flags += ('-hcl=acl { enabled = false default_policy = "allow" tokens { initial_management = "" } }',)
        restart(client)
        client.ready()
        put_instance(server, "a")
        assert resolve(client, "pg") == read_addresses(client, "pg?cached&token=root") == {ADDRESSES["a"]}
        put_instance(server, "b")
        back_end.sleep(10)
        assert read_addresses(client, "pg?cached&token=root") == set(ADDRESSES.values())
        server.kill()
        assert resolve(client, "pg") == {ADDRESSES["a"]}
