"""Shortcuts for the RPC methods of the mesh CA."""

from typing import Any

from discovery.features.mesh.ca import certificates
from discovery.features.mesh.ca.identity import service_uri
from discovery.features.mesh.schema import (
    CONNECT_CA_CONFIGURATION_SET,
    CONNECT_CA_ROOTS,
    CONNECT_CA_SIGN,
    CaConfiguration,
    CaConfigurationRequest,
    CaRoot,
    CaRoots,
    CaSignRequest,
    IssuedCertificate,
)
from discovery.model.rpc.requests import DCSpecificRequest
from tests.framework.server_rig import Node


async def read_roots(node: Node, **options: Any) -> CaRoots:
    return await node.call(CONNECT_CA_ROOTS, DCSpecificRequest(**options))


async def sign(node: Node, service: str = "web", **fields: Any) -> IssuedCertificate:
    domain = (await read_roots(node)).trust_domain
    csr, _ = certificates.create_signing_request(service_uri(domain, "dc1", service))
    return await node.call(CONNECT_CA_SIGN, CaSignRequest(csr=csr, **fields))


async def configure(node: Node, provider: str = "consul", **config: Any) -> None:
    request = CaConfigurationRequest(config=CaConfiguration(provider=provider, config=config))
    await node.call(CONNECT_CA_CONFIGURATION_SET, request)


def active(roots: CaRoots) -> CaRoot:
    return next(root for root in roots.roots or () if root.id == roots.active_root_id)
