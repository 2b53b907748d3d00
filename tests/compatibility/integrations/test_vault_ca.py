"""A real Vault as the mesh CA."""

import json
import shutil
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from discovery.base.errors import DiscoveryError
from discovery.features.mesh.ca import certificates
from discovery.features.mesh.ca.identity import service_uri
from discovery.features.mesh.ca.settings import parse_settings
from discovery.features.mesh.leader.vault import Vault as VaultClient
from discovery.features.mesh.schema import (
    CONNECT_CA_CONFIGURATION_SET,
    CONNECT_CA_SIGN,
    CaConfiguration,
    CaConfigurationRequest,
    CaSignRequest,
)
from discovery.features.mesh.state import State as MeshState
from discovery.features.migration.takeover.polling import is_closed
from tests.features.mesh.ca.openssl import verify
from tests.features.migration.real_clusters.migration import MigrationRun, start_runs
from tests.framework.agents import SHORT_TIMEOUTS, Agent
from tests.framework.certificates import Ca
from tests.framework.consul import ConsulAgent
from tests.framework.installed_programs import needs
from tests.framework.operations.datacenters import create_servers, read_roots, wait_for_same_root
from tests.framework.operations.tls import SERVER_NAME, files
from tests.framework.plugins.tiers import split_cases
from tests.framework.server_rig import Node, start_cluster
from tests.framework.waiting import until, wait_until
from tests.unit.server.leader import ca_calls as ca

from .vault import CURRENT, OLD, Vault

CONFIGURATION = "/v1/connect/ca/configuration"
POLICY = """
path "sys/mounts/mesh-*" { capabilities = ["create", "update"] }
path "mesh-*" { capabilities = ["create", "read", "update"] }
"""
KEY = {"common_name": "operator", "key_type": "ec", "key_bits": 256}
CLUSTER_ID = "11111111-2222-3333-4444-555555555555"
with_both_releases = pytest.mark.parametrize("vault", [CURRENT, OLD], indirect=True)


@pytest.fixture(params=split_cases(short=[CURRENT], long=[OLD]))
def vault(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Vault]:
    """Start a Vault whose certificate is for the name `vault.example`, from the intermediate CA in `vault-ca.pem`."""
    if shutil.which(request.param) is None:
        pytest.skip(f"{request.param} is not in PATH")
    root = Ca(tmp_path, "vault-root")
    Ca(tmp_path, "sibling", root)
    server = Vault(tmp_path, tls=Ca(tmp_path, "vault-ca", root).issue("vault", "vault.example"), program=request.param)
    try:
        server.start()
        server.initialize()
        server.call("PUT", "sys/policy/mesh", {"policy": POLICY})
        yield server
    finally:
        server.kill()


@pytest.fixture
def config(vault: Vault, tmp_path: Path) -> dict[str, Any]:
    tls = {"CAFile": str(tmp_path / "vault-ca.pem"), "TLSServerName": "vault.example"}
    return {"Address": vault.url, "Token": vault.token, "RootPKIPath": "mesh-root", "IntermediatePKIPath": "mesh-inter/", **tls}


def assert_trusted(directory: Path, chain: str, *roots: str) -> None:
    for root in roots:
        assert "chain.pem: OK" in verify(directory, root, chain, time.time_ns() + 10**9)


def enable_approle(vault: Vault, **role: object) -> dict[str, Any]:
    """Return the settings for a login with the policy `mesh`."""
    vault.call("POST", "sys/auth/approle", {"type": "approle"})
    vault.call("POST", "auth/approle/role/mesh", {"policies": "mesh", **role})
    params = vault.call("GET", "auth/approle/role/mesh/role-id")["data"]
    params["secret_id"] = vault.call("POST", "auth/approle/role/mesh/secret-id", {})["data"]["secret_id"]
    return {"Token": "", "AuthMethod": {"Type": "approle", "Params": params}}


def forbid(vault: Vault, path: str) -> None:
    vault.call("PUT", "sys/policy/mesh", {"policy": f'{POLICY} path "{path}" {{ capabilities = ["deny"] }}'})


async def read_root(node: Node) -> str:
    return ca.active(await ca.read_roots(node)).root_cert


@pytest.mark.long
@pytest.mark.effect_of("connect.ca_provider")
def test_agents_get_certificates_and_survive_a_sealed_vault(tmp_path: Path, vault: Vault) -> None:
    token = vault.call("POST", "auth/token/create", {"policies": ["mesh"], "period": "1h"})["auth"]["client_token"]
    connect = f"""-hcl=connect {{ enabled = true ca_provider = "vault" ca_config {{
        address = "{vault.url}" token = "{token}" root_pki_path = "mesh-root" intermediate_pki_path = "mesh-inter"
        ca_file = "{tmp_path}/vault-ca.pem" tls_server_name = "vault.example" leaf_cert_ttl = "2h" }} }}"""
    servers_ca, tls = Ca(tmp_path), "verify_incoming_rpc = true verify_outgoing = true verify_server_hostname = true"
    own = f"-hcl={files(servers_ca, servers_ca.issue('server', SERVER_NAME))} {tls} auto_encrypt {{ allow_tls = true }}"
    server = Agent(tmp_path, "s", "-server", "-bootstrap", "-log-level=debug", SHORT_TIMEOUTS, connect, own)
    issued = f'-hcl=ca_file = "{servers_ca.file}" verify_outgoing = true auto_encrypt {{ tls = true }}'
    client = Agent(tmp_path, "c", f"-retry-join={server.address}", "-retry-interval=1s", connect, issued)

    def read_leaf(agent: Agent, name: str) -> tuple[int, bytes]:
        return agent.status_of("GET", f"/v1/agent/connect/ca/leaf/{name}")[::2]

    with ExitStack() as stack:
        stack.callback(server.kill)
        stack.callback(client.kill)
        vault.call("PUT", "sys/seal")
        server.start().ready()
        until(lambda: b"Vault is sealed" in server.status_of("GET", "/v1/connect/ca/roots")[2], "the reason")
        assert server.http("GET", CONFIGURATION)["Provider"] == "vault"
        vault.unseal()
        (root,) = until(lambda: read_roots(server), "the root")["Roots"]
        client.start().ready()
        assert root["RootCert"].strip() == vault.call("GET", "mesh-root/cert/ca")["data"]["certificate"].strip()
        leaf = until(lambda: client.http("GET", "/v1/agent/connect/ca/leaf/web"), "a certificate")
        assert_trusted(tmp_path, leaf["CertPEM"], root["RootCert"])
        until(lambda: "last_renewal" in str(vault.call("POST", "auth/token/lookup", {"token": token})), "the renewal")

        vault.call("PUT", "sys/seal")
        status, text = read_leaf(client, "db")
        assert (status, b"Vault is sealed" in text) == (503, True)
        assert vault.process is not None
        vault.process.send_signal(signal.SIGSTOP)
        status, text = read_leaf(client, "db")
        assert (status, f"Vault at {vault.url} is unavailable".encode() in text) == (503, True)
        assert client.put("a", b"1")
        assert client.http("GET", "/v1/agent/connect/ca/leaf/web") == leaf
        vault.kill()
        vault.start()
        vault.unseal()
        until(lambda: read_leaf(client, "db")[0] == 200, "a certificate after the restart of Vault")
        assert read_roots(server)["Roots"] == [root]
        assert token not in json.dumps(server.http("GET", "/v1/agent/self")) + server.log() + client.log()


async def test_rotation_to_and_from_vault_keeps_both_roots_valid(tmp_path: Path, vault: Vault, config: dict[str, Any]) -> None:
    async with start_cluster(tmp_path, 1, connect_ca={}) as cluster:
        node = cluster.nodes[0]
        other = {**config, "RootPKIPath": "other"}
        for provider, settings in (("vault", config), ("vault", other), ("consul", {}), ("vault", config)):
            old = await read_root(node)
            await ca.configure(node, provider, **settings)
            new = await read_root(node)
            assert old != new
            assert_trusted(tmp_path, (await ca.sign(node)).cert_pem, old, new)
        stored = node.server.store.feature(MeshState).connect_ca.ca().value
        assert stored is not None
        assert (stored.private_key, node.server.store.used_capabilities - {"rules"}) == ("", {"vault"})

        before = await ca.read_roots(node)
        await ca.configure(node, "vault", **config, LeafCertTTL="2h")
        refused = (({"Token": "not-the-token"}, 400), ({"IntermediatePKIPath": "other"}, 400))
        untrusted = ({"TLSServerName": "other"}, {"CAFile": ""}, {"CAFile": str(tmp_path / "sibling.pem")})
        for wrong, status in (*refused, *((each, 503) for each in untrusted)):
            with pytest.raises(DiscoveryError) as error:
                await ca.configure(node, "vault", **config | wrong)
            assert (error.value.status, "not-the-token" in error.value.text) == (status, False)
        await ca.configure(node, "vault", **config | {"CAFile": "", "TLSServerName": "", "TLSSkipVerify": True})
        vault.kill()
        with pytest.raises(DiscoveryError, match="ForceWithoutCrossSigning"):
            await ca.configure(node)
        assert await ca.read_roots(node) == before
        forced = CaConfiguration(provider="consul", force_without_cross_signing=True)
        await node.call(CONNECT_CA_CONFIGURATION_SET, CaConfigurationRequest(config=forced))
        assert_trusted(tmp_path, (await ca.sign(node)).cert_pem, await read_root(node))


async def test_new_leader_logs_in_and_signs_only_approved_names(tmp_path: Path, vault: Vault, config: dict[str, Any]) -> None:
    login = enable_approle(vault)
    async with start_cluster(tmp_path, 3, connect_ca={}) as cluster:
        old = await cluster.leader()
        await ca.configure(old, "vault", **config | login)
        before = await ca.read_roots(old)
        vault.call("PUT", "sys/leases/revoke-prefix/auth/approle")
        await ca.sign(old)
        await old.stop()
        node = await cluster.leader(other_than=old)
        uri = service_uri(before.trust_domain, "dc1", "a,b c")
        csr, _ = certificates.create_signing_request(uri, ["server.dc1.consul"], ["10.0.0.1"])
        leaf = await node.call(CONNECT_CA_SIGN, CaSignRequest(csr=csr))
        names = x509.load_pem_x509_certificate(leaf.cert_pem.encode()).extensions.get_extension_for_class(
            x509.SubjectAlternativeName
        )
        assert [name.value for name in names.value] == [uri]
        assert (await ca.read_roots(node)).roots == before.roots


@with_both_releases
async def test_leader_reuses_renews_and_repairs_the_mounts(tmp_path: Path, vault: Vault, config: dict[str, Any]) -> None:
    def create_intermediate(path: str, ttl: str) -> str:
        vault.call("POST", f"sys/mounts/{path}", {"type": "pki"})
        csr = vault.call("POST", f"{path}/intermediate/generate/internal", KEY)["data"]["csr"]
        signed = vault.call("POST", "mesh-root/root/sign-intermediate", {"csr": csr, "ttl": ttl, "common_name": "inter"})["data"]
        vault.call("POST", f"{path}/intermediate/set-signed", {"certificate": signed["certificate"]})
        return signed["certificate"].strip()

    vault.call("POST", "sys/mounts/mesh-root", {"type": "pki"})
    root = vault.call("POST", "mesh-root/root/generate/internal", {**KEY, "ttl": "700h"})["data"]["certificate"]
    intermediate = create_intermediate("mesh-inter", "100h")
    async with start_cluster(tmp_path, 1, connect_ca={}) as cluster:
        node = cluster.nodes[0]
        tables = node.server.store.feature(MeshState).connect_ca

        def read_signer() -> str:
            return next(row.root_cert for row in tables.roots().value if row.active).strip()

        def is_replaced(signer: str) -> bool:
            return read_signer() != signer

        await ca.configure(node, "vault", **config)
        assert ((await read_root(node)).strip(), read_signer()) == (root.strip(), intermediate)

        # Vault begins a certificate 30 seconds in the past, so the middle of this one is 2 seconds away.
        short = create_intermediate("short", "34s")
        await ca.configure(node, "vault", **config | {"IntermediatePKIPath": "short"})
        await wait_until(partial(is_replaced, short), "the renewal")
        renewed = read_signer()
        chain = (await ca.sign(node)).cert_pem
        assert (renewed in chain, read_signer()) == (True, renewed)
        assert_trusted(tmp_path, chain, root)

        losses = [("POST", "short/issuer/default/revoke", {}), ("DELETE", "short/issuer/default")]
        if vault.program == OLD:
            losses = [("POST", "short/intermediate/generate/internal", KEY)]
        for corruption in (*losses, ("DELETE", "sys/mounts/short")):
            corrupt = read_signer()
            vault.call(*corruption)
            with suppress(DiscoveryError):
                await ca.sign(node)
            await wait_until(partial(is_replaced, corrupt), "the repair")
            assert_trusted(tmp_path, (await ca.sign(node)).cert_pem, root)


async def test_leader_replaces_an_intermediate_that_expired_while_it_was_off(
    tmp_path: Path, vault: Vault, config: dict[str, Any]
) -> None:
    """Vault has the real time, so the test gives the mount an intermediate that lasts only seconds."""
    for path in ("mesh-root", "mesh-inter"):
        vault.call("POST", f"sys/mounts/{path}", {"type": "pki"})
    root = vault.call("POST", "mesh-root/root/generate/internal", {**KEY, "ttl": "700h"})["data"]["certificate"]
    async with start_cluster(tmp_path, 1, connect_ca={}) as cluster:
        node = cluster.nodes[0]
        await ca.configure(node, "vault", **config)
        await node.stop()
        csr = vault.call("POST", "mesh-inter/intermediate/generate/internal", KEY)["data"]["csr"]
        signed = vault.call("POST", "mesh-root/root/sign-intermediate", {"csr": csr, "ttl": "3s", "common_name": "inter"})["data"]
        vault.call("POST", "mesh-inter/intermediate/set-signed", {"certificate": signed["certificate"]})
        await wait_until(lambda: time.time() > signed["expiration"], "the end of the intermediate")
        await node.start()
        await cluster.leader()
        chain = (await ca.sign(node)).cert_pem
        assert signed["certificate"].strip() not in chain
        assert_trusted(tmp_path, chain, root)


def set_up(client: VaultClient) -> tuple[str, str]:
    """Check both mounts as the leader does, sign a certificate, and return the root and the intermediate."""
    root = client.open_root(CLUSTER_ID)
    signer = client.open_intermediate(root, (), CLUSTER_ID)
    csr, _ = certificates.create_signing_request(service_uri(f"{CLUSTER_ID}.consul", "dc1", "web"))
    client.sign(certificates.parse_signing_request(csr), [root], signer, 0)
    return root.root_cert, signer.root_cert


@contextmanager
def unreadable(file: Path) -> Iterator[None]:
    content = file.read_bytes()
    file.write_text("{")
    yield
    file.write_bytes(content)


@with_both_releases
def test_storage_error_of_vault_creates_no_key(vault: Vault, config: dict[str, Any]) -> None:
    client = VaultClient(parse_settings(config, "vault"))
    before = set_up(client)
    files = {file for file in (vault.data / "logical").rglob("_*") if file.is_file()}
    statuses = set()
    for file in sorted(files):
        with unreadable(file):
            try:
                assert set_up(client) == before, file
            except DiscoveryError as error:
                statuses.add(error.status)
    assert 503 in statuses
    assert set_up(client) == before
    assert {file for file in (vault.data / "logical").rglob("_*") if file.is_file()} == files


@pytest.mark.parametrize("vault", [CURRENT], indirect=True)
def test_failing_steps_of_a_renewal_create_one_key_and_one_issuer(vault: Vault, config: dict[str, Any]) -> None:
    token = vault.call("POST", "auth/token/create", {"policies": ["mesh"]})["auth"]["client_token"]
    client = VaultClient(parse_settings(config | {"Token": token}, "vault"))
    set_up(client)
    vault.call("POST", "mesh-inter/issuer/default/revoke", {})
    for path in ("mesh-root/root/sign-intermediate", "mesh-inter/intermediate/set-signed", "mesh-inter/config/issuers"):
        forbid(vault, path)
        for _ in range(3):
            with pytest.raises(DiscoveryError, match=path):
                set_up(client)
    forbid(vault, "mesh-inter/sign/*")
    with pytest.raises(DiscoveryError, match="check the token and its policy"):
        set_up(client)
    forbid(vault, "none")
    set_up(client)
    assert [len(vault.call("LIST", f"mesh-inter/{kind}")["data"]["keys"]) for kind in ("keys", "issuers")] == [2, 2]


@with_both_releases
def test_renewal_begins_again_if_its_key_is_lost(vault: Vault, config: dict[str, Any]) -> None:
    token = vault.call("POST", "auth/token/create", {"policies": ["mesh"]})["auth"]["client_token"]
    client = VaultClient(parse_settings(config | {"Token": token}, "vault"))
    forbid(vault, "mesh-inter/intermediate/set-signed")
    with pytest.raises(DiscoveryError, match="set-signed"):
        set_up(client)
    forbid(vault, "none")
    vault.call("DELETE", "sys/mounts/mesh-inter")
    vault.call("POST", "sys/mounts/mesh-inter", {"type": "pki"})
    vault.call("POST", "mesh-inter/intermediate/generate/internal", KEY)
    set_up(client)


def test_forbidden_request_does_not_use_up_the_login(vault: Vault, config: dict[str, Any]) -> None:
    forbid(vault, "sys/mounts/mesh-inter/tune")
    client = VaultClient(parse_settings(config | enable_approle(vault, secret_id_num_uses=1), "vault"))
    with ThreadPoolExecutor() as threads:
        for renewal in [threads.submit(client.renew_token) for _ in range(4)]:
            renewal.result()
    assert set_up(client) == set_up(client)


@needs("consul")
@pytest.mark.long
def test_snapshot_of_consul_keeps_its_root_in_vault(tmp_path: Path, config: dict[str, Any]) -> None:
    file = tmp_path / "connect.json"
    file.write_text(json.dumps({"connect": {"enabled": True, "ca_provider": "vault", "ca_config": config}}))
    consul = ConsulAgent(tmp_path, "consul", "-server", "-bootstrap", f"-config-file={file}")
    server = Agent(tmp_path, "s", "-server", "-bootstrap", SHORT_TIMEOUTS)
    with ExitStack() as stack:
        for agent in (consul, server):
            stack.callback(agent.start().kill)
        (root,) = until(lambda: read_roots(consul)["Roots"], "the root of Consul")
        server.ready().http("PUT", "/v1/snapshot", consul.exchange("GET", "/v1/snapshot")[2])
        leaf = until(lambda: server.http("GET", "/v1/agent/connect/ca/leaf/web"), "a certificate")
        assert_trusted(tmp_path, leaf["CertPEM"], root["RootCert"])
        assert [(each["ID"], each["Active"]) for each in read_roots(server)["Roots"]] == [(root["ID"], True)]
        assert read_roots(server)["TrustDomain"] == read_roots(consul)["TrustDomain"]
        # Consul's clients and servers continue to use the mounts during a migration.
        assert_trusted(tmp_path, consul.http("GET", "/v1/agent/connect/ca/leaf/web")["CertPEM"], root["RootCert"])


@needs("consul")
@pytest.mark.long
def test_migration_leaves_vault_unchanged_and_survives_a_restart(tmp_path: Path, vault: Vault, config: dict[str, Any]) -> None:
    file = tmp_path / "connect.json"
    flags = ["-server", "-bootstrap", SHORT_TIMEOUTS, f"-config-file={file}"]

    def write_file(root: str) -> None:
        settings = {"enabled": True, "ca_provider": "vault", "ca_config": {**config, "RootPKIPath": root}}
        file.write_text(json.dumps({"connect": settings}))

    write_file("mesh-root")
    consul = ConsulAgent(tmp_path, "s", *flags)
    (directory := tmp_path / "new").mkdir()
    with ExitStack() as stack:
        stack.callback(consul.start().kill)
        (root,) = until(lambda: read_roots(consul)["Roots"], "the root of Consul")
        intermediate = vault.call("GET", "mesh-inter/cert/ca")["data"]
        # After a rotation through the HTTP API, the file still names the first root.
        write_file("former-root")
        assert consul.process is not None
        choices = ["-yes", "-writers-stopped", f"-http-addr={consul.address}:8500", f"-stop-command=kill {consul.process.pid}"]
        run = MigrationRun(directory, "s", *flags, *choices, address=consul.address)
        start_runs(stack, [run])
        run.finish()
        run.stop()
        until(lambda: is_closed(f"{consul.address}:8300"), "the end of the server")
        server = Agent(directory, "s", *flags, address=consul.address)
        stack.callback(server.start().kill)
        leaf = until(lambda: server.http("GET", "/v1/agent/connect/ca/leaf/web"), "a certificate")
        assert_trusted(tmp_path, leaf["CertPEM"], root["RootCert"])
        assert "former-root/" not in vault.call("GET", "sys/mounts")["data"]
        assert vault.call("GET", "mesh-inter/cert/ca")["data"] == intermediate
        # This is the default of Consul 1.8.7.
        assert server.http("GET", "/v1/agent/self")["DebugConfig"]["EnableCentralServiceConfig"] is False


@pytest.mark.long
def test_secondary_datacenter_works_with_vault_on_either_side(tmp_path: Path, config: dict[str, Any]) -> None:
    primary, secondary = create_servers(tmp_path)
    with ExitStack() as stack:
        for agent in (primary, secondary):
            stack.callback(agent.start().kill)
        wait_for_same_root(primary, secondary)
        steps: tuple[tuple[Agent, str, dict[str, Any]], ...] = (
            (primary, "vault", config),
            (secondary, "vault", {**config, "IntermediatePKIPath": "dc2"}),
            (primary, "consul", {}),
            (secondary, "consul", {}),
        )
        for number, (agent, provider, settings) in enumerate(steps):
            agent.http("PUT", CONFIGURATION, {"Provider": provider, "Config": settings})
            wait_for_same_root(primary, secondary)
            root = next(root for root in read_roots(primary)["Roots"] if root["Active"])
            leaf = secondary.http("GET", f"/v1/agent/connect/ca/leaf/web{number}")
            assert_trusted(tmp_path, leaf["CertPEM"], root["RootCert"])
            assert agent.http("GET", CONFIGURATION)["Provider"] == provider
