"""Range processes of real servers, which have mTLS and ACLs. The client agent uses auto_encrypt."""

import asyncio
import shutil
import signal
import ssl
import uuid
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest

from discovery.base.errors import NoLeader
from discovery.base.identifiers import Address
from discovery.features.history.records import SERVER_KEY_CHANGES, SERVER_KEY_VALUES
from discovery.features.ranges import FEATURE
from discovery.features.ranges.process.addresses import raft_id
from discovery.features.ranges.process.calls import bind_method
from discovery.features.ranges.process.group_client import GroupClient
from discovery.features.ranges.schema.backups import CLOSE_VIEW, HOLD_VIEW, OPEN_VIEW, READ_VIEW
from discovery.features.ranges.schema.leader import CONFIRMATION_AGE, HAND_OVER
from discovery.features.ranges.schema.routing import RAISE_INDEX
from discovery.model.records import DirEntry, Node
from discovery.model.rpc import methods
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import KeyRequest, KVSRequest, TxnNodeOp, TxnOp, TxnRequest
from discovery.transport.connection_types import RAFT
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.client import NoReply, RpcError, RpcPool
from discovery.transport.tls import Tls, TlsOptions
from tests.framework.agents import SERVER_PORT, Agent
from tests.framework.certificates import Ca
from tests.framework.faults.raft_attacks import encode_hello
from tests.framework.features.ranges import (
    SETTLE_SECONDS,
    RangeCluster,
    kill_with_range_processes,
    list_range_processes,
    list_replica_directories,
    run_ranges,
)
from tests.framework.operations.tls import SERVER_NAME
from tests.framework.waiting import TIMEOUT_SECONDS, until

from .secure_cluster import MANAGEMENT, PREFIX, SecureCluster, list_process_addresses


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecureCluster]:
    cluster = SecureCluster(tmp_path_factory.mktemp("ranges"))
    with run_ranges(cluster, PREFIX):
        yield cluster


@pytest.fixture
def cluster(shared: SecureCluster) -> SecureCluster:
    for agent in shared.agents:
        agent.ready()
    shared.wait_until_healthy(PREFIX)
    return shared


def write(agent: Agent, key: str, value: bytes) -> None:
    assert agent.put(PREFIX + key, value)


def wait_for(agent: Agent, key: str, value: bytes) -> None:
    until(lambda: agent.get(PREFIX + key) == value, f"{agent.name} to read {key}", SETTLE_SECONDS)


def count_in_logs(cluster: RangeCluster, text: str) -> int:
    return sum(server.log().count(text) for server in cluster.servers)


def test_processes_and_directories_end_with_the_last_prefix(cluster: SecureCluster) -> None:
    def count_processes_and_directories() -> set[tuple[int, int]]:
        return {(len(list_range_processes(each)), len(list_replica_directories(each))) for each in cluster.servers}

    write(cluster.clients[0], "deleted", b"kept")
    until(lambda: count_processes_and_directories() == {(1, 1)}, "one replica on each server")
    cluster.delete(PREFIX)
    try:
        until(lambda: count_processes_and_directories() == {(0, 0)}, "the end of the replicas", SETTLE_SECONDS)
        wait_for(cluster.clients[0], "deleted", b"kept")
    finally:
        cluster.create(PREFIX)


def test_process_starts_with_a_prefix_and_applies_request_limits(tmp_path: Path) -> None:
    limits = '-hcl=limits { request_limits { mode = "enforcing" write_rate = 2 } }'
    with run_ranges(RangeCluster(tmp_path, flags=[limits])) as cluster:
        assert until(cluster.list_ranges, "the list")["Ranges"] == []
        assert not any(list_range_processes(each) or (each.data_dir / "ranges").exists() for each in cluster.servers)
        range_id = cluster.create(PREFIX)["ID"]

        async def write_together() -> list[Any]:
            client = GroupClient(Dialer(None), lambda _: list_process_addresses(cluster), hold_time=TIMEOUT_SECONDS)
            try:
                return await client.call_many(
                    range_id, methods.KVS_APPLY, [KVSRequest(op="set", dir_ent=DirEntry(key=PREFIX))] * 100
                )
            finally:
                await client.close()

        until(lambda: {each is True or each.status for each in asyncio.run(write_together())} == {True, 503}, "some refusals")


def test_killed_process_is_noticed_without_a_timeout_and_restarted(cluster: SecureCluster) -> None:
    (client,) = cluster.clients
    write(client, "killed", b"before")
    noticed = count_in_logs(cluster, "leader process has exited")

    def kill_leader() -> bool:
        leader = cluster.find_range_leader(PREFIX)
        (process,) = until(lambda: list_range_processes(leader), "the process")
        process.kill()
        wait_for(client, "killed", b"before")
        until(lambda: [each for each in list_range_processes(leader) if each != process], "the next process")
        assert "signal 9" in leader.log()
        return count_in_logs(cluster, "leader process has exited") > noticed

    # On a busy machine, the replica may have lost its leadership just before.
    until(kill_leader, "a follower to notice the end of the process", SETTLE_SECONDS)
    write(client, "killed", b"after")


def test_callers_leave_a_suspended_leader(cluster: SecureCluster) -> None:
    (client,) = cluster.clients
    write(client, "suspended", b"before")
    (process,) = list_range_processes(cluster.find_range_leader(PREFIX))
    process.suspend()
    try:
        wait_for(client, "suspended", b"before")
        write(client, "suspended", b"after")
    finally:
        process.resume()


def test_keys_and_replicas_survive_a_kill_of_all_servers(cluster: SecureCluster) -> None:
    write(cluster.clients[0], "restart", b"durable")
    directories = [list_replica_directories(server) for server in cluster.servers]
    for server in cluster.servers:
        server.kill()
    for server in cluster.servers:
        server.start()
    wait_for(cluster.clients[0], "restart", b"durable")
    cluster.wait_until_healthy(PREFIX)
    assert [list_replica_directories(server) for server in cluster.servers] == directories


def test_replica_without_its_log_is_replaced_under_a_new_id(cluster: SecureCluster) -> None:
    write(cluster.clients[0], "lost", b"copied")
    server = cluster.servers[-1]
    (directory,) = list_replica_directories(server)
    kill_with_range_processes(server)
    shutil.rmtree(directory)
    logged = len(server.log())
    server.start()
    (successor,) = until(lambda: list_replica_directories(server), "a new directory", SETTLE_SECONDS)
    assert successor != directory
    until(lambda: "replica started" in server.log()[logged:], "the new replica", SETTLE_SECONDS)
    cluster.wait_until_healthy(PREFIX)
    assert list_replica_directories(server) == [successor]
    assert "replica has lost its Raft log" in server.log()[logged:]
    wait_for(server, "lost", b"copied")


def test_process_checks_tokens_and_learns_of_their_deletion(cluster: SecureCluster) -> None:
    server = cluster.servers[0]
    rules = f'key_prefix "{PREFIX}own/" {{ policy = "write" }}'
    policy = server.http("PUT", "/v1/acl/policy", {"Name": uuid.uuid4().hex, "Rules": rules})
    token = server.http("PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})

    def put(key: str, secret: str) -> str:
        request = KVSRequest(op="set", token=secret, dir_ent=DirEntry(key=PREFIX + key, value=b"v"))
        return cluster.describe_call(cluster.client_pair, methods.KVS_APPLY, request)

    until(lambda: put("own/key", token["SecretID"]) == "True", "a permitted write")
    assert put("other", token["SecretID"]).startswith("403 Permission denied")
    assert put("own/key", "").startswith("403 Permission denied")
    server.http("DELETE", f"/v1/acl/token/{token['AccessorID']}")
    until(lambda: put("own/key", token["SecretID"]).startswith("403 ACL not found"), "the rejection of the token")


def test_stopped_server_neither_leads_the_range_nor_keeps_old_permissions(cluster: SecureCluster) -> None:
    (client,) = cluster.clients
    range_id = cluster.wait_until_healthy(PREFIX)["ID"]
    rules = f'key_prefix "{PREFIX}" {{ policy = "write" }}'
    policy = client.http("PUT", "/v1/acl/policy", {"Name": uuid.uuid4().hex, "Rules": rules})

    def create_token(agent: Agent) -> Any:
        return agent.http("PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})

    def put(token: Any) -> int:
        return client.status_of("PUT", f"/v1/kv/{PREFIX}stopped?token={token['SecretID']}", b"")[0]

    old = create_token(client)
    session = client.http("PUT", "/v1/session/create", {"Checks": [], "LockDelay": "0s"})["ID"]
    assert client.put(f"{PREFIX}held?acquire={session}", b"")
    until(lambda: put(old) == 200, "a write with the token")
    stopped = cluster.find_range_leader(PREFIX)
    healthy = next(each for each in cluster.servers if each is not stopped)
    address = list_process_addresses(cluster)[cluster.servers.index(stopped)]
    tls = TlsOptions(
        ca_file=cluster.ca.file, cert_file=cluster.client_pair[0], key_file=cluster.client_pair[1], verify_outgoing=True
    )

    # A stopped server passes no new connections to its process, so this one must exist before.
    pool = RpcPool(Dialer(Tls(tls)))

    def read_stale() -> str:
        request = KeyRequest(key=PREFIX + "stopped", token=old["SecretID"], allow_stale=True)
        call = pool.call(address, bind_method(methods.KVS_GET, range_id), request, TIMEOUT_SECONDS)
        try:
            return str(asyncio.run_coroutine_threadsafe(call, loop).result())
        except (RpcError, NoReply) as error:
            return str(error)

    def is_serving_again() -> bool:
        outcome = read_stale()
        assert "DirEntry(" not in outcome
        return "ACL not found" in outcome

    def stop_and_continue() -> None:
        until(lambda: "DirEntry(" in read_stale(), "a stale read beside the server")
        stopped.signal(signal.SIGSTOP)
        try:
            until(
                lambda: healthy.status_of("DELETE", f"/v1/acl/token/{old['AccessorID']}")[0] < 500, "the deletion", SETTLE_SECONDS
            )
            until(lambda: healthy.http("PUT", f"/v1/session/destroy/{session}"), "the end of the session")
            new = create_token(healthy)
            until(lambda: put(old) == 403, "the rejection of the deleted token", SETTLE_SECONDS)
            until(lambda: put(new) == 200, "a write with the new token", SETTLE_SECONDS)
            until(lambda: not client.http("GET", f"/v1/kv/{PREFIX}held")[0].get("Session"), "the release of the lock")
            until(lambda: healthy.http("GET", "/v1/operator/range/list")["Ranges"][0]["Leader"], "the leader in the list")
            until(lambda: "does not know the current tokens" in read_stale(), "the rejection of stale reads")
        finally:
            stopped.signal(signal.SIGCONT)
        until(is_serving_again, "the replica to serve again", SETTLE_SECONDS)

    with asyncio.Runner() as runner:
        loop = runner.get_loop()
        # The loop must run all the time: the process closes a connection that does not answer its pings.
        runner.run(asyncio.to_thread(stop_and_continue))
        runner.run(pool.close())


def test_process_requires_tls(cluster: SecureCluster) -> None:
    def is_refusal_logged() -> bool:
        with pytest.raises(NoLeader, match=r"range .* has no leader"):
            cluster.call(None, methods.KVS_GET, KeyRequest(key=PREFIX + "key", token=MANAGEMENT))
        return count_in_logs(cluster, "connection without TLS, which is required") > 0

    # Rejections are logged at a limited rate.
    until(is_refusal_logged, "the reason in a log", SETTLE_SECONDS)


def test_only_servers_may_call_internal_methods(cluster: SecureCluster) -> None:
    request = RAISE_INDEX.request_type(token=MANAGEMENT, index=1)
    assert "for servers of this datacenter only" in cluster.describe_call(cluster.client_pair, RAISE_INDEX, request)
    until(lambda: cluster.describe_call(cluster.server_pair, RAISE_INDEX, request) == "Empty()", "the call of a server")


@pytest.mark.parametrize(
    ("is_server", "reason"),
    [(False, "Raft connection with a certificate that does not contain"), (True, "belongs to a different cluster")],
)
def test_raft_needs_the_certificate_of_a_server_and_the_cluster_id(cluster: SecureCluster, is_server: bool, reason: str) -> None:
    receiver, sender, _ = cluster.wait_until_healthy(PREFIX)["Replicas"]
    server = next(each for each in cluster.servers if each.name == receiver["Server"])
    hello = encode_hello(raft_id(sender["ID"]), receiver=raft_id(receiver["ID"]), cluster_id="guessed")

    def is_refusal_logged() -> bool:
        with cluster.connect(server, cluster.server_pair if is_server else cluster.client_pair) as connection:
            connection.sendall(bytes([RAFT]) + hello)
            with suppress(ConnectionResetError):
                assert connection.recv(1) == b""
        return reason in server.log()

    # Rejections are logged at a limited rate.
    until(is_refusal_logged, "the reason in the log", SETTLE_SECONDS)


def test_reload_renews_the_certificate_of_the_process(cluster: SecureCluster) -> None:
    server = cluster.servers[0]

    def read_certificate() -> bytes | None:
        with cluster.connect(server, cluster.client_pair) as connection:
            return connection.getpeercert(binary_form=True)

    processes = list_range_processes(server)
    renewed = ssl.PEM_cert_to_DER_cert(Path(cluster.ca.issue("server", SERVER_NAME)[0]).read_text())
    server.http("PUT", "/v1/agent/reload")
    until(lambda: read_certificate() == renewed, "the new certificate")
    assert list_range_processes(server) == processes


def attack(
    cluster: SecureCluster, address: Address, calls: list[tuple[Method[Any, Any], Any]], *, has_certificate: bool
) -> list[str]:
    """Return the reply or the error of each call, as a client agent or as a stranger who knows the CA."""
    certificate, key = cluster.client_pair if has_certificate else ("", "")
    options = TlsOptions(ca_file=cluster.ca.file, cert_file=certificate, key_file=key, verify_outgoing=True)

    async def run() -> list[str]:
        pool = RpcPool(Dialer(Tls(options)))
        try:
            replies = await asyncio.gather(
                *(pool.call(address, *call, TIMEOUT_SECONDS) for call in calls), return_exceptions=True
            )
            return [f"{type(reply).__name__}: {reply}" for reply in replies]
        finally:
            await pool.close()

    return asyncio.run(run())


@pytest.mark.parametrize("is_process", [False, True])
def test_no_method_of_ranges_is_open_to_a_client_agent_or_a_stranger(cluster: SecureCluster, is_process: bool) -> None:
    range_id = cluster.wait_until_healthy(PREFIX)["ID"]
    attacked: set[Method[Any, Any]] = {*FEATURE.methods, SERVER_KEY_CHANGES, SERVER_KEY_VALUES}
    if is_process:
        attacked.update((HAND_OVER, OPEN_VIEW))
    # No token permits a method for servers.
    calls = [(each, {"Datacenter": "dc1", "Token": MANAGEMENT if each.servers_only else ""}) for each in sorted(attacked)]
    if is_process:
        calls = [(bind_method(method, range_id), request) for method, request in calls]
        calls += [(each, {"Token": MANAGEMENT}) for each in (READ_VIEW, HOLD_VIEW, CLOSE_VIEW, CONFIRMATION_AGE)]
    ports = [Address(f"{server.address}:{SERVER_PORT}") for server in cluster.servers]

    def are_refused(address: Address) -> bool:
        for (method, _), outcome in zip(calls, attack(cluster, address, calls, has_certificate=True), strict=True):
            assert outcome.startswith(("RpcError", "NoReply")), (method, outcome)
            assert PREFIX not in outcome
            if "Permission denied" not in outcome and not (is_process and f"can't find method {method.split('@')[0]}" in outcome):
                raise ValueError(f"{method}: {outcome}")
        return True

    for address in list_process_addresses(cluster) if is_process else ports:
        until(partial(are_refused, address), "a rejection of each method")
        assert all(each.startswith("NoReply") for each in attack(cluster, address, calls[:1], has_certificate=False))


def test_range_refuses_operations_on_the_catalog(cluster: SecureCluster) -> None:
    request = TxnRequest(token=MANAGEMENT, ops=[TxnOp(node=TxnNodeOp(verb="set", node=Node(node="n", address="192.0.2.1")))])
    until(lambda: "only keys" in cluster.describe_call(cluster.client_pair, methods.TXN_APPLY, request), "the rejection")


def test_client_agent_with_auto_encrypt_connects_to_the_range(cluster: SecureCluster) -> None:
    (client,) = cluster.clients
    assert client.process is not None
    process = psutil.Process(client.process.pid)

    def is_connected_after_write() -> bool:
        client.put(PREFIX + "direct", b"")
        leaders = list_range_processes(cluster.find_range_leader(PREFIX))
        peers = {each.raddr for leader in leaders for each in leader.net_connections("tcp")}
        return any(each.laddr in peers for each in process.net_connections("tcp"))

    until(is_connected_after_write, "a connection to the range process", SETTLE_SECONDS)


def test_server_shows_the_metrics_of_its_process(cluster: SecureCluster) -> None:
    def list_series() -> set[str]:
        write(cluster.clients[0], "measured", b"")
        texts = (server.http("GET", "/v1/agent/metrics?format=prometheus").decode() for server in cluster.servers)
        return {line.split()[0] for text in texts for line in text.splitlines() if line and not line.endswith(" 0.0")}

    names = ("raft_apply", "raft_commitTime_count", "kvs_apply_sum", "rpc_request")
    until(lambda: list_series() >= {f'consul_ranges_{name}{{process="0"}}' for name in names}, "the metrics of the range")


def test_root_that_an_operator_gives_to_the_mesh_names_no_server(cluster: SecureCluster, tmp_path: Path) -> None:
    mesh = Ca(tmp_path, "mesh")
    settings = {"Provider": "consul", "Config": {"PrivateKey": mesh.export_key(), "RootCert": Path(mesh.file).read_text()}}
    cluster.servers[0].http("PUT", "/v1/connect/ca/configuration", settings)
    forged, range_id = mesh.issue("forged", SERVER_NAME), cluster.wait_until_healthy(PREFIX)["ID"]
    tls = Tls(TlsOptions(ca_file=cluster.ca.file, cert_file=forged[0], key_file=forged[1], verify_outgoing=True))

    async def is_refused(address: Address, method: Method[Any, Any]) -> bool:
        pool = RpcPool(Dialer(tls))
        try:
            await pool.call(address, method, method.request_type())
        except (RpcError, NoReply) as error:
            return "for servers of this datacenter only" in str(error)
        finally:
            await pool.close()
        pytest.fail(f"{address} has executed {method}")

    def wait_for_refusal(address: Address, method: Method[Any, Any]) -> None:
        # The handshake fails until the process knows the new root.
        until(lambda: asyncio.run(is_refused(address, method)), f"the rejection of {method}", SETTLE_SECONDS)

    for server, process in zip(cluster.servers, list_process_addresses(cluster), strict=True):
        wait_for_refusal(Address(f"{server.address}:{SERVER_PORT}"), SERVER_KEY_VALUES)
        wait_for_refusal(process, bind_method(RAISE_INDEX, range_id))
