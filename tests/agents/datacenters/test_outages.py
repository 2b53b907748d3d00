"""A datacenter that is silent or has no leader costs the others one short wait, and is not skipped where it is needed."""

import contextlib
import signal
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import SEEDS, SHORT_TIMEOUTS, Agent, BackEnd, Cluster, current_back_end
from tests.framework.instruments import measure
from tests.framework.operations.acls import MANAGEMENT, call, succeeds
from tests.framework.operations.datacenters import FIRST_KEY, SECOND_KEY, SLOW_WAN
from tests.framework.virtual.agents import current_links, run_virtual_agents
from tests.framework.waiting import until

Start = Callable[..., list[Agent]]
AT_ONCE = 0.1


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests have no variant with real processes."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@pytest.fixture
def start(tmp_path: Path, back_end: BackEnd) -> Iterator[Start]:
    """Return a function that starts the next datacenter, and returns its servers."""
    clusters: list[Cluster] = []

    def start_next(size: int = 1, *flags: str, wan: str = SLOW_WAN) -> list[Agent]:
        name = f"dc{len(clusters) + 1}"
        (tmp_path / name).mkdir()
        joins = [f"-retry-join-wan={cluster.servers[0].address}" for cluster in clusters]
        clusters.append(Cluster(tmp_path / name, size, flags=[f"-datacenter={name}", SHORT_TIMEOUTS, wan, *joins, *flags]))
        stack.callback(clusters[-1].stop)
        clusters[-1].start()
        for cluster in clusters:
            until(partial(knows_all, cluster.servers[0]), "the datacenters to know each other")
        return clusters[-1].servers

    def knows_all(server: Agent) -> bool:
        known = server.http("GET", "/v1/coordinate/datacenters")
        members = call(server, "GET", "agent/members?wan=1")
        return len(known) == len(clusters) and (
            members[0] != 200 or len(members[1]) in (0, sum(len(c.servers) for c in clusters))
        )

    with contextlib.ExitStack() as stack:
        yield start_next


def protect(settings: str = "", tokens: str = f'replication = "{MANAGEMENT}"') -> str:
    own = f'tokens {{ initial_management = "{MANAGEMENT}" {tokens} }}'
    return f'-hcl=primary_datacenter = "dc1" acl {{ enabled = true default_policy = "deny" token_ttl = "2s" {settings} {own} }}'


# --- Tokens -----------------------------------------------------------------------------------------------------------


def create_tokens(primary: Agent, secondary: Agent) -> list[dict[str, Any]]:
    tokens = [call(primary, "PUT", "acl/token", {})[1] for _ in range(3)]
    for token in tokens:
        until(partial(succeeds, secondary, "GET", "catalog/nodes", token["SecretID"]), "the token to work")
    return tokens


def measure_reads(agent: Agent, secrets: list[str], status: int) -> list[float]:
    """Return the duration of a local read with each secret, for longer than a failed connection takes."""

    def read(secret: str) -> None:
        assert call(agent, "GET", "catalog/nodes", token=secret)[0] == status

    durations = []
    for _ in range(8):
        current_back_end().sleep(3)
        durations += [measure(partial(read, secret)) for secret in secrets]
    return durations


@pytest.mark.parametrize(("policy", "status", "seconds"), [("async-cache", 200, 0), ("extend-cache", 200, 1), ("deny", 403, 5.5)])
def test_silent_primary_delays_only_the_first_request(start: Start, policy: str, status: int, seconds: float) -> None:
    (primary,), (secondary,) = start(1, protect()), start(1, protect(f'down_policy = "{policy}"'))
    tokens = create_tokens(primary, secondary)
    current_links().silence(secondary, primary)
    first, *others = measure_reads(secondary, [token["SecretID"] for token in tokens], status)
    assert (first < seconds + AT_ONCE, max(others) < AT_ONCE) == (True, True), (first, others)
    assert measure(lambda: call(secondary, "GET", "catalog/nodes", token="unknown")) < AT_ONCE

    assert call(primary, "DELETE", f"acl/token/{tokens[0]['AccessorID']}")[0] == 200
    current_links().heal_all()
    revoked = partial(call, secondary, "GET", "catalog/nodes", token=tokens[0]["SecretID"])
    until(lambda: revoked() == (403, "ACL not found"), "the revocation", timeout=3)


def test_primary_without_leader_delays_only_the_first_request(start: Start) -> None:
    primaries, (secondary,) = start(2, protect()), start(1, protect())
    tokens = create_tokens(primaries[0], secondary)
    current_links().cut(*primaries)
    until(lambda: not any(server.leader() for server in primaries), "the loss of the leader")
    assert sum(measure_reads(secondary, [token["SecretID"] for token in tokens], 200)) < 1.5


def test_responsive_primary_is_asked_before_an_expired_entry_is_used(start: Start) -> None:
    (primary,), (secondary,) = start(1, protect()), start(1, protect())
    token = create_tokens(primary, secondary)[0]
    current_links().delay(primary, secondary, 0.2)
    call(primary, "DELETE", f"acl/token/{token['AccessorID']}")
    current_back_end().sleep(2)
    assert call(secondary, "GET", "catalog/nodes", token=token["SecretID"]) == (403, "ACL not found")


def test_new_secondary_accepts_its_replication_token_over_the_api(start: Start) -> None:
    (primary,), (secondary,) = start(1, protect()), start(1, protect("enable_token_replication = true", tokens=""))
    other = call(primary, "PUT", "acl/token", {})[1]["SecretID"]
    set_token = partial(call, secondary, "PUT", "agent/token/replication", {"Token": MANAGEMENT})
    assert [set_token(token=secret)[0] for secret in ("unknown", other, "", MANAGEMENT)] == [403, 403, 403, 200]
    until(lambda: call(secondary, "GET", "acl/replication")[1]["ReplicatedTokenIndex"], "the copies")
    primary.kill()
    assert call(secondary, "GET", "catalog/nodes", token=other)[0] == 200
    assert call(secondary, "GET", "catalog/nodes", token="unknown") == (403, "ACL not found")


# --- Failover ---------------------------------------------------------------------------------------------------------


def prepare_query(local: Agent, *others: Agent) -> Callable[[], str]:
    """Register `web` in the other datacenters. Return a function that returns the datacenter of the instances of a query."""
    for server in others:
        server.http("PUT", "/v1/catalog/register", {"Node": "n", "Address": "192.0.2.1", "Service": {"Service": "web"}})
    local.http("POST", "/v1/query", {"Name": "q", "Service": {"Service": "web", "Failover": {"Datacenters": ["dc2", "dc3"]}}})
    return lambda: str(local.http("GET", "/v1/query/q/execute")["Datacenter"])


def expect(execute: Callable[[], object], result: object, seconds: float) -> None:
    started = current_back_end().now()
    assert execute() == result
    assert current_back_end().now() - started < seconds


def test_failover_passes_a_silent_datacenter_after_one_wait(start: Start) -> None:
    (local,), second, (third,) = start(), start(3), start()
    execute = prepare_query(local, second[0], third)
    assert execute() == "dc2"
    current_links().silence(local, second)
    expect(execute, "dc3", 2)
    for _ in range(5):
        expect(execute, "dc3", AT_ONCE)
        expect(lambda: len(local.dns("q.query.consul").rr), 1, AT_ONCE)
        current_back_end().sleep(5)
    # Requests that wait for dc2 would use up the limits that they share with all others.
    expect(lambda: local.status_of("GET", "/v1/catalog/nodes?dc=dc2")[0], 500, AT_ONCE)
    expect(lambda: local.status_of("PUT", "/v1/kv/a?dc=dc2")[0], 500, AT_ONCE)
    current_links().heal_all()
    until(lambda: execute() == "dc2", "the return of dc2", timeout=3)

    for server in second:
        current_back_end().sleep(3)
        current_links().silence(local, server)
        expect(execute, "dc2", 2)
        current_links().heal_all()


def test_failover_passes_a_datacenter_without_leader_after_one_wait(start: Start) -> None:
    (local,), second, (third,) = start(), start(2), start()
    execute = prepare_query(local, second[0], third)
    until(lambda: all(server.http("GET", "/v1/catalog/service/web?stale") for server in second), "the follower to apply it")
    current_links().cut(*second)
    until(lambda: not any(server.leader() for server in second), "the loss of the leader")
    assert execute() == "dc3"
    expect(execute, "dc3", AT_ONCE)
    assert local.http("GET", "/v1/query/q/execute?stale")["Datacenter"] == "dc2"
    assert local.http("GET", "/v1/status/leader?dc=dc2") == ""
    current_links().heal_all()
    until(lambda: execute() == "dc2", "the return of dc2")


def test_distant_or_briefly_paused_datacenter_is_not_skipped(start: Start) -> None:
    (local,), (second,), (third,) = start(), start(), start()
    execute = prepare_query(local, second, third)
    current_links().delay(local, second, 0.4)
    assert [execute() for _ in range(3)] == ["dc2"] * 3
    current_links().delay(local, second, 0)
    second.signal(signal.SIGSTOP)
    with current_back_end().create_executor(1) as executor:
        read = executor.submit(local.status_of, "GET", "/v1/catalog/nodes?dc=dc2")
        current_back_end().sleep(4)
        second.signal(signal.SIGCONT)
        assert read.result()[0] == 200


# --- Keyring ----------------------------------------------------------------------------------------------------------


def test_keyring_operations_fail_for_a_failed_datacenter(start: Start) -> None:
    fast = '-hcl=gossip_wan { probe_interval = "500ms" probe_timeout = "250ms" suspicion_mult = 3 }'
    (local,), (remote,) = (start(1, f"-encrypt={FIRST_KEY}", wan=fast) for _ in range(2))
    remote.kill()
    until(lambda: "No path" in call(local, "GET", "catalog/nodes?dc=dc2")[1], "the failure of dc2")
    for method, key in (("GET", None), ("POST", SECOND_KEY), ("PUT", SECOND_KEY), ("DELETE", FIRST_KEY)):
        status, text = call(local, method, "operator/keyring", key and {"Key": key})
        assert (status, "dc2 (LAN) error: No path to datacenter" in text) == (500, True), text
    # dc2 could not return after a change of the primary key.
    assert list(local.http("GET", "/v1/operator/keyring?local-only=true")[0]["PrimaryKeys"]) == [FIRST_KEY]
    local.http("PUT", "/v1/agent/force-leave/s1.dc2?wan=true")
    until(lambda: call(local, "PUT", "operator/keyring", {"Key": SECOND_KEY})[0] == 200, "the removal of dc2")
