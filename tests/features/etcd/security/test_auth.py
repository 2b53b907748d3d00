"""Three servers with authentication: the rule of each method, tokens, open streams, certificates and restarts."""

import base64
import json
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import bcrypt
import grpc
import pytest

from discovery.features.etcd.api.access.guard import RULES
from discovery.features.etcd.api.methods import METHODS
from tests.framework.agents import Agent, Cluster, running
from tests.framework.certificates import Ca
from tests.framework.features.etcd.helpers import ETCD_PORT, Client, etcd_flag, etcdctl, etcdctl_command, require, run_real_etcd
from tests.framework.network import can_create_namespaces, network
from tests.framework.waiting import TIMEOUT_SECONDS, until

from .users import PASSWORD, TLS_PORT, add_user, attempt, enable_authentication, log_in, run_protected_agent

NO_USER, INVALID_TOKEN, DENIED = "user name is empty", "invalid auth token", "permission denied"
PROTECTED = [each.name for each in METHODS.values() if each.service != "grpc.health.v1.Health" and each.name != "Authenticate"]
OPEN_TO_USERS = {"LeaseGrant", "MemberList"}
SECRET_LEASE = 7
REQUESTS: dict[str, dict[str, object]] = {
    **{name: {"key": b"secret"} for name in ("Range", "Put", "DeleteRange", "Unlock")},
    **{name: {"ID": SECRET_LEASE} for name in ("LeaseRevoke", "LeaseKeepAlive")},
    **{name: {"leader": {"key": b"secret"}} for name in ("Proclaim", "Resign")},
    "LeaseTimeToLive": {"ID": SECRET_LEASE, "keys": True},
    "Txn": {"compare": [{"key": b"secret"}]},
    "Watch": {"create_request": {"key": b"secret"}},
    "Alarm": {"action": 1, "alarm": 1},
}
"""Requests that only root may make. For all other methods, the empty request is one."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    flags = [etcd_flag("bcrypt_cost = 4")]
    with running(Cluster(tmp_path_factory.mktemp("cluster"), 3, flags=flags)) as started:
        with Client(started.leader().address) as client:
            enable_authentication(client)
            add_user(client, "ann")
            client.call("LeaseGrant", ID=SECRET_LEASE, TTL=3600)
            client.call("Put", key=b"secret", lease=SECRET_LEASE)
        yield started


@pytest.fixture
def root(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.leader().address) as client:
        client.metadata["token"] = log_in(client, "root")
        yield client


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    """Connect to a follower, without a token."""
    with Client(cluster.followers()[0].address) as opened:
        yield opened


def become_new_user(root: Client, client: Client, name: str) -> None:
    add_user(root, name)
    client.metadata["token"] = log_in(root, name)


def test_every_method_has_a_rule() -> None:
    assert RULES.keys() == METHODS.keys()


@pytest.mark.parametrize("method", PROTECTED)
def test_method_refuses_callers_without_permission(client: Client, method: str) -> None:
    token = log_in(client, "ann")
    forged = token.replace(b"ann".hex(), b"root".hex())
    for used, expected in (("", NO_USER), (forged, INVALID_TOKEN), (token, "OK" if method in OPEN_TO_USERS else DENIED)):
        client.metadata["token"] = used
        assert attempt(client, method, **REQUESTS.get(method, {})).endswith(expected)


def test_gateway_reads_the_token_from_the_authorization_header(cluster: Cluster, client: Client) -> None:
    def request_status(path: str, token: str) -> int:
        url, body = f"http://{cluster.servers[0].address}:{ETCD_PORT}/v3/{path}", json.dumps({"key": "YQ=="}).encode()
        try:
            with urllib.request.urlopen(urllib.request.Request(url, body, {"Authorization": token}), timeout=TIMEOUT_SECONDS):
                return 200
        except urllib.error.HTTPError as error:
            return error.code

    tokens = [log_in(client, "root"), "", "wr\xf6ng", log_in(client, "ann")]
    for path in ("kv/put", "kv/range"):
        assert [request_status(path, token) for token in tokens] == [200, 400, 401, 403]
    assert request_status("lease/keepalive", "wrong") == 401


def test_token_ends_with_its_password_or_user(root: Client, client: Client) -> None:
    become_new_user(root, client, "bob")
    client.call("Put", key=b"bob/1")
    hashed = base64.b64encode(bcrypt.hashpw(b"new", bcrypt.gensalt(4))).decode()
    root.call("UserChangePassword", name="bob", hashedPassword=hashed)
    assert attempt(client, "Put", key=b"bob/1").endswith(INVALID_TOKEN)
    client.metadata["token"] = log_in(client, "bob", "new")
    client.call("Range", key=b"bob/1")
    root.call("UserDelete", name="bob")
    root.call("UserAdd", name="bob", hashedPassword=hashed)
    assert attempt(client, "Range", key=b"bob/1").endswith(INVALID_TOKEN)
    assert "authentication failed" in attempt(client, "Authenticate", name="bob", password="")
    assert "expected a bcrypt hash" in attempt(root, "UserAdd", name="other", hashedPassword="cGxhaW4=")


def test_streams_and_waiting_locks_end_with_the_permission(root: Client, client: Client) -> None:
    become_new_user(root, client, "eve")
    watch = client.open("Watch")
    watch.send(create_request={"key": b"eve/", "range_end": b"eve0"})
    assert not watch.receive().canceled
    held = root.call("Lock", name=b"eve/lock").key
    watch.receive()
    waiting, observer = client.start("Lock", name=b"eve/lock"), client.call("Observe", name=b"eve/lock")
    queued = watch.receive().events[0].kv.key
    next(observer)

    root.call("UserRevokeRole", name="eve", role="eve")
    root.call("Unlock", key=held)
    end = watch.receive()
    assert (end.canceled, list(end.events)) == (True, [])
    assert end.cancel_reason.endswith(DENIED)
    assert waiting.exception().details().endswith(DENIED)
    with pytest.raises(grpc.RpcError, match=DENIED):
        next(observer)
    until(lambda: not root.call("Range", key=queued).kvs, "the refused call to leave the queue")


def test_watch_stream_ends_with_the_password(root: Client, client: Client) -> None:
    become_new_user(root, client, "kim")
    watch = client.open("Watch")
    watch.send(create_request={"key": b"kim/1"})
    assert not watch.receive().canceled
    root.call("UserChangePassword", name="kim", password="new")
    root.call("Put", key=b"kim/1")
    with pytest.raises(grpc.RpcError, match="UNAVAILABLE"):
        watch.receive()


def test_token_and_lease_expiry_survive_the_leader(cluster: Cluster, root: Client, client: Client) -> None:
    client.metadata["token"] = log_in(root, "ann")
    root.call("Put", key=b"ann/leased", lease=root.call("LeaseGrant", TTL=3).ID)
    leader = cluster.leader()
    leader.kill()
    cluster.leader()
    assert attempt(client, "Put", key=b"ann/1") == "OK"
    leader.start().ready()
    with Client(leader.address) as restarted:
        assert attempt(restarted, "Range", key=b"ann/1", serializable=True).endswith(NO_USER)
        restarted.metadata = client.metadata
        until(lambda: not restarted.call("Range", key=b"ann/leased").kvs, "the lease to expire")


def test_real_etcd_enforces_the_users_of_our_snapshot(cluster: Cluster, tmp_path: Path) -> None:
    backup = str(tmp_path / "backup.db")
    etcdctl(cluster.leader().address, f"--user=root:{PASSWORD}", "snapshot", "save", backup)
    subprocess.run([require("etcdutl"), "snapshot", "restore", backup, f"--data-dir={tmp_path / 'etcd'}"], check=True)
    with run_real_etcd(tmp_path) as address:
        etcdctl(address, f"--user=ann:{PASSWORD}", "put", "ann/1", "1")
        assert DENIED in etcdctl(address, f"--user=ann:{PASSWORD}", "get", "secret", succeeds=False)


@pytest.mark.effect_of("etcd.bcrypt_cost")
def test_files_contain_no_password_or_token(cluster: Cluster, root: Client) -> None:
    root.call("UserList")
    contents = [path.read_bytes() for path in cluster.leader().log_file.parent.rglob("*") if path.is_file()]
    assert any(b"$2a$04$" in each for each in contents)
    assert not any(secret.encode() in each for each in contents for secret in (PASSWORD, root.metadata["token"]))


@pytest.mark.parametrize("names_user", [True, False])
@pytest.mark.effect_of(
    "etcd.listen_client_urls", "etcd.cert_file", "etcd.key_file", "etcd.trusted_ca_file", "etcd.client_cert_auth"
)
def test_certificate_names_the_user_only_with_client_cert_auth(tmp_path: Path, names_user: bool) -> None:
    ca = Ca(tmp_path)
    certificate, key = ca.issue("ann")
    settings = f'trusted_ca_file = "{ca.file}", client_cert_auth = {json.dumps(names_user)}'
    with run_protected_agent(tmp_path, ca, settings) as address:
        tls = (f"https://{address}:{TLS_PORT}", f"--cacert={ca.file}", f"--cert={certificate}", f"--key={key}")
        etcdctl(*tls, "put", "ann/1", "1", succeeds=names_user)
        assert (DENIED if names_user else NO_USER) in etcdctl(*tls, "get", "secret", succeeds=False)
        etcdctl(*tls, f"--user=root:{PASSWORD}", "get", "secret")


@pytest.mark.skipif(not can_create_namespaces(), reason="needs network namespaces")
def test_default_deny_admits_other_hosts_while_authentication_is_on(tmp_path: Path) -> None:
    def run_locally(*words: str) -> None:
        subprocess.run([*agent.prefix, *etcdctl_command(f"unix://{tmp_path}/s", *words)], check=True)

    with network(1) as hosts:
        flags = [
            '-hcl=acl { enabled = true, default_policy = "deny" }',
            etcd_flag(f'listen_client_urls = ["http://0.0.0.0:2379", "unix://{tmp_path}/s"]'),
        ]
        agent = Agent(tmp_path, "deny", "-dev", *flags, address=hosts.addresses[0])
        agent.prefix = hosts.prefix(0)
        try:
            agent.start().ready()
            run_locally("user", "add", f"root:{PASSWORD}")
            run_locally("auth", "enable")
            with Client(agent.address) as client:
                client.metadata["token"] = log_in(client, "root")
                watch = client.open("Watch")
                watch.send(create_request={"key": b"a"})
                assert not watch.receive().canceled
                run_locally(f"--user=root:{PASSWORD}", "auth", "disable")
                with pytest.raises(grpc.RpcError, match="UNAVAILABLE"):
                    watch.receive()
                assert attempt(client, "Range", key=b"a").startswith("UNAVAILABLE")
        finally:
            agent.kill()
