"""CA on real servers: creation, signatures, rotation, and restored snapshots."""

import logging
import time
from pathlib import Path
from typing import Any

import pytest

from discovery.base.errors import CertificateRateExceeded, DiscoveryError
from discovery.features.mesh.ca import certificates
from discovery.features.mesh.ca.identity import agent_uri, gateway_uri, service_uri
from discovery.features.mesh.schema import (
    CONNECT_CA_CONFIGURATION_GET,
    CONNECT_CA_SIGN,
    CaSignRequest,
)
from discovery.model.rpc.requests import DCSpecificRequest
from tests.features.mesh.ca.openssl import verify
from tests.framework.samples.archives import MemorySink
from tests.framework.server_rig import start_cluster
from tests.unit.server.access.tokens import start_protected_cluster
from tests.unit.server.leader.ca_calls import active, configure, read_roots, sign

OPTIONS = {"LeafCertTTL": "48h"}


async def test_all_servers_use_the_same_ca(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, connect_ca=OPTIONS) as cluster:
        replies = [await read_roots(node, allow_stale=stale) for node in cluster.nodes for stale in (True, False)]
        assert len({reply.active_root_id for reply in replies}) == 1
        first = await sign((await cluster.followers())[0])
        old_leader = await cluster.leader()
        await old_leader.stop()
        leader = await cluster.leader(other_than=old_leader)
        second = await sign(leader)
        assert int(first.serial_number.replace(":", ""), 16) < int(second.serial_number.replace(":", ""), 16)
        for leaf in (first, second):
            assert "chain.pem: OK" in verify(tmp_path, active(replies[0]).root_cert, leaf.cert_pem, leaf.valid_before - 1)


async def test_rotation_wakes_clients_and_keeps_old_ones_working(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    key = certificates.create_key("ec", 256)
    async with start_cluster(tmp_path, 1, connect_ca=OPTIONS) as cluster:
        node = cluster.nodes[0]
        before = await read_roots(node)
        await configure(node, PrivateKey=key)
        after = await read_roots(node, min_query_index=before.index)
        leaf = await sign(node)
        assert (len(after.roots or ()), after.trust_domain) == (2, before.trust_domain)
        for trusted in (active(before), active(after)):
            assert "chain.pem: OK" in verify(tmp_path, trusted.root_cert, leaf.cert_pem, leaf.valid_after + 10**11)
        shown = await node.call(CONNECT_CA_CONFIGURATION_GET, DCSpecificRequest())
        assert shown.config == {"PrivateKey": "hidden"}
        # A client that changes one setting sends the others back as it has read them.
        await configure(node, **shown.config, LeafCertTTL="24h")
        assert (await read_roots(node)).index == after.index
        await configure(node)
        assert (await read_roots(node)).active_root_id != after.active_root_id
        key_text = key.splitlines()[1]
        assert key_text not in f"{before}{after}{leaf}{shown}{caplog.text}"


async def test_new_type_or_length_of_the_key_rotates_the_root(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1, connect_ca=OPTIONS) as cluster:
        node = cluster.nodes[0]
        for key_type, bits in (("ec", 384), ("rsa", 2048), ("ec", 256)):
            old = active(await read_roots(node))
            await configure(node, PrivateKeyType=key_type, PrivateKeyBits=bits)
            new, leaf = active(await read_roots(node)), await sign(node)
            assert (new.private_key_type, new.private_key_bits) == (key_type, bits)
            for trusted in (old, new):
                assert "chain.pem: OK" in verify(tmp_path, trusted.root_cert, leaf.cert_pem, leaf.valid_after + 10**11)
            await configure(node, PrivateKeyType=key_type, PrivateKeyBits=str(bits), LeafCertTTL="24h")
            assert active(await read_roots(node)).id == new.id
        # With a given key, the two settings have no meaning.
        await configure(node, PrivateKey=(key := certificates.create_key("ec", 384)))
        given = await read_roots(node)
        await configure(node, PrivateKey=key, PrivateKeyBits=521)
        assert (await read_roots(node)).active_root_id == given.active_root_id


async def test_root_of_the_operator_signs_certificates(tmp_path: Path) -> None:
    key = certificates.create_key("ec", 256)
    async with start_cluster(tmp_path, 1, connect_ca=OPTIONS) as cluster:
        node = cluster.nodes[0]
        cluster_id = (await read_roots(node)).trust_domain.removesuffix(".consul")
        root = certificates.create_root(key, cluster_id, 42, time.time_ns(), 10**17)
        await configure(node, PrivateKey=key, RootCert=root.root_cert)
        leaf = await sign(node)
        assert "chain.pem: OK" in verify(tmp_path, root.root_cert, leaf.cert_pem, leaf.valid_before - 1)


async def test_refused_settings_change_nothing(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1, connect_ca=OPTIONS) as cluster:
        node = cluster.nodes[0]
        before = await read_roots(node)
        for provider, config in (("vault", {}), ("consul", {"PrivateKey": "SECRET"}), ("consul", {"LeafCertTTL": "1s"})):
            with pytest.raises(DiscoveryError) as error:
                await configure(node, provider, **config)
            assert "SECRET" not in error.value.text
        assert await read_roots(node) == before


async def test_restored_snapshot_brings_back_its_ca(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1, connect_ca=OPTIONS) as cluster:
        node = cluster.nodes[0]
        before = await read_roots(node)
        await node.server.save_snapshot(sink := MemorySink(), datacenter="", token="", stale=False)
        await configure(node, PrivateKey=certificates.create_key("ec", 256))

        async def chunks() -> Any:
            yield sink.data

        await node.server.restore_snapshot(chunks(), datacenter="", token="")
        after = await read_roots(node)
        assert after.active_root_id == before.active_root_id
        assert int((await sign(node)).serial_number.replace(":", ""), 16) > before.index


async def test_request_over_the_limit_is_refused(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1, connect_ca={"CSRMaxPerSecond": 0.1}) as cluster:
        await sign(cluster.nodes[0])
        with pytest.raises(CertificateRateExceeded):
            await sign(cluster.nodes[0])


async def test_certificate_needs_write_access_to_its_subject(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path, connect_ca=OPTIONS) as (cluster, tokens):
        node = cluster.nodes[0]
        domain = (await read_roots(node)).trust_domain
        subjects = {"service:write:web": service_uri(domain, "dc1", "web"), "node:write:n1": agent_uri(domain, "dc1", "n1")}
        subjects["mesh:write"] = gateway_uri(domain, "dc1")
        for permission, uri in subjects.items():
            csr, _ = certificates.create_signing_request(uri)
            await tokens.grant("other", "service:write:db", "node:write:n2", "service:read:web", "node:read:n1", "mesh:read")
            with pytest.raises(DiscoveryError, match="Permission denied"):
                await node.call(CONNECT_CA_SIGN, CaSignRequest(csr=csr, token="other"))
            await tokens.grant("owner", permission)
            assert (await node.call(CONNECT_CA_SIGN, CaSignRequest(csr=csr, token="owner"))).cert_pem


@pytest.mark.parametrize(
    ("uri", "text"),
    [
        (
            "spiffe://x.consul/ns/default/dc/dc1/svc/web",
            "SPIFFE ID in CSR from a different trust domain: x.consul, we are {domain}",
        ),
        ("spiffe://{domain}/ns/default/dc/dc2/svc/web", "SPIFFE ID in CSR from a different datacenter: dc2, we are dc1"),
    ],
)
async def test_foreign_subject_is_refused(tmp_path: Path, uri: str, text: str) -> None:
    async with start_cluster(tmp_path, 1, connect_ca=OPTIONS) as cluster:
        node = cluster.nodes[0]
        domain = (await read_roots(node)).trust_domain
        csr, _ = certificates.create_signing_request(uri.format(domain=domain))
        with pytest.raises(DiscoveryError) as error:
            await node.call(CONNECT_CA_SIGN, CaSignRequest(csr=csr))
        assert error.value.text == text.format(domain=domain)
