"""Endpoints of the certificate authority of Connect. Without it, they return the error of a Consul server."""

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from discovery.acl.permissions import NODE, SERVICE, Access
from discovery.features.mesh.ca.identity import AgentIdentity, ServiceIdentity, trust_domain
from discovery.features.mesh.ca.roots import to_public
from discovery.features.mesh.ca.settings import hide_private_key
from discovery.features.mesh.leader.connect_ca import CertificateAuthority
from discovery.features.mesh.leader.primary import NotPrimary
from discovery.features.mesh.schema import (
    CONNECT_CA_CONFIGURATION_GET,
    CONNECT_CA_CONFIGURATION_SET,
    CONNECT_CA_ROOTS,
    CONNECT_CA_SIGN,
    CONNECT_CA_SIGN_INTERMEDIATE,
    AgentCertificate,
    CaAuthority,
    CaConfiguration,
    CaConfigurationRequest,
    CaRoots,
    CaSignRequest,
    IssuedCertificate,
)
from discovery.features.mesh.state import State as MeshState
from discovery.model.errors import InvalidRequest, RequestFailed
from discovery.model.query import QueryResult
from discovery.model.requests import DCSpecificRequest, Empty
from discovery.server.access.resolver import ServerIdentityResolver
from discovery.server.endpoints.blocking_queries import BlockingQueries
from discovery.server.endpoints.dispatch import Dispatcher
from discovery.state.store import StateStore
from discovery.transport.tls import Tls

if TYPE_CHECKING:
    from discovery.features.mesh.ca.certificates import SigningRequest

_CREATION_TIMEOUT: Final = 10.0
"""Seconds for which a request waits until the authority is created."""


async def _refuse(_request: Any) -> Any:
    raise RequestFailed("Connect must be enabled in order to use this endpoint")


class ConnectCaEndpoints:
    """Endpoints of one server. `authority` is None if Connect is disabled."""

    def __init__(
        self,
        authority: CertificateAuthority | None,
        *,
        store: StateStore,
        blocking_queries: BlockingQueries,
        resolver: ServerIdentityResolver,
        datacenter: str,
    ) -> None:
        self._authority = authority
        self._store = store
        self._blocking_queries = blocking_queries
        self._resolver = resolver
        self._datacenter = datacenter

    def add_to(self, dispatcher: Dispatcher) -> None:
        self._call = dispatcher.call
        is_enabled = self._authority is not None
        dispatcher.add_endpoint(CONNECT_CA_ROOTS, self.read_roots if is_enabled else _refuse, allow_stale=True)
        dispatcher.add_endpoint(CONNECT_CA_SIGN, self._sign if is_enabled else _refuse)
        dispatcher.add_endpoint(CONNECT_CA_SIGN_INTERMEDIATE, self._sign_intermediate if is_enabled else _refuse)
        dispatcher.add_endpoint(CONNECT_CA_CONFIGURATION_GET, self._read_configuration if is_enabled else _refuse)
        dispatcher.add_endpoint(CONNECT_CA_CONFIGURATION_SET, self._configure if is_enabled else _refuse)

    async def read_roots(self, request: DCSpecificRequest) -> CaRoots:
        """Return the roots. As in Consul, the reply does not tell the contact to the leader."""
        authority = await self._read_authority()
        result = await self._blocking_queries.run_request(request, lambda: self._store.feature(MeshState).connect_ca.roots())
        # The trust domain may have changed while the query waited.
        authority, roots = self._read_settings().value or authority, to_public(result.value)
        active = next((root.id for root in roots if root.active), "")
        return CaRoots(index=result.index, active_root_id=active, trust_domain=trust_domain(authority.cluster_id), roots=roots)

    async def _read_authority(self) -> CaAuthority:
        """Return the authority. Right after the first election, wait until it has a root."""
        assert self._authority is not None
        found = await self._blocking_queries.run(self._read_settings, 0, 0.0)
        deadline = asyncio.get_running_loop().time() + _CREATION_TIMEOUT
        while found.value is None or not found.value.private_key:
            self._authority.request_creation()
            remaining = deadline - asyncio.get_running_loop().time()
            if remaining <= 0:
                primary = self._authority.primary
                reason = (
                    f": the primary datacenter {primary.name} has not signed it, see the log of the leader" if primary else ""
                )
                raise RequestFailed(f"cluster has no CA bootstrapped yet{reason}")
            found = await self._blocking_queries.run(self._read_settings, found.index, remaining)
        return found.value

    def _read_settings(self) -> QueryResult[CaAuthority | None]:
        return self._store.feature(MeshState).connect_ca.authority()

    async def _read_configuration(self, _request: DCSpecificRequest) -> CaConfiguration:
        authority = await self._read_authority()
        return CaConfiguration(
            cluster_id=authority.cluster_id,
            provider=authority.provider,
            config=hide_private_key(authority.config, is_set=authority.has_configured_key),
            force_without_cross_signing=authority.force_without_cross_signing,
            create_index=authority.create_index,
            modify_index=authority.modify_index,
        )

    async def _configure(self, request: CaConfigurationRequest) -> Empty:
        if request.config is None:
            raise InvalidRequest("must provide the configuration of the certificate authority")
        await self._read_authority()
        assert self._authority is not None
        await self._authority.configure(request.config)
        return Empty()

    async def _sign(self, request: CaSignRequest) -> IssuedCertificate:
        authority = await self._read_authority()
        parsed = await asyncio.to_thread(_parse_signing_request, request.csr)
        subject, domain = parsed.identity, trust_domain(authority.cluster_id)
        if isinstance(subject, AgentIdentity):
            _check_agent_names(parsed.dns_names)
        former = {trust_domain(root.external_trust_domain) for root in self._store.feature(MeshState).connect_ca.roots().value}
        if isinstance(subject, AgentIdentity) or subject.trust_domain in former:
            # An agent does not know the trust domain before its first certificate, and learns of a change a moment later.
            subject = replace(subject, trust_domain=domain)
            parsed = replace(parsed, identity=subject)
        if isinstance(subject, ServiceIdentity) and parsed.dns_names:
            parsed = replace(parsed, gateway_names=self._select_gateway_names(subject.service, parsed.dns_names))
        if subject.trust_domain.lower() != domain:
            raise InvalidRequest(f"SPIFFE ID in CSR from a different trust domain: {subject.trust_domain}, we are {domain}")
        await self._require_write(request.token, subject)
        if subject.datacenter != self._datacenter:
            raise InvalidRequest(f"SPIFFE ID in CSR from a different datacenter: {subject.datacenter}, we are {self._datacenter}")
        assert self._authority is not None
        return await self._authority.sign(parsed)

    async def _sign_intermediate(self, request: CaSignRequest) -> str:
        assert self._authority is not None
        if self._authority.primary is not None:
            raise NotPrimary(self._authority.primary.name)
        await self._read_authority()
        return await self._authority.sign_intermediate(request.csr)

    def _select_gateway_names(self, service: str, names: Iterable[str]) -> tuple[str, ...]:
        """Return the requested DNS names that the service has as an ingress gateway."""
        entry = self._store.config_entries.get("ingress-gateway", service).value
        if entry is None or entry["Name"] != service:
            return ()
        services = [item for listener in entry.get("Listeners") or () for item in listener.get("Services") or ()]
        hosts = {host.partition(":")[0] for item in services for host in item.get("Hosts") or () if not _may_name_server(host)}
        # In a datacenter named `ingress`, the wildcard would match its servers.
        return tuple(name for name in names if name in hosts or (name.startswith("*.ingress.") and self._datacenter != "ingress"))

    async def issue_to_agent(self, request: CaSignRequest, tls: Tls) -> AgentCertificate:
        """Issue the certificate of a client agent that has none yet."""
        if self._authority is None:
            raise RequestFailed("AutoEncrypt.AllowTLS must be enabled in order to use this endpoint")
        parsed = await asyncio.to_thread(_parse_signing_request, request.csr)
        if not isinstance(parsed.identity, AgentIdentity):
            raise InvalidRequest("SPIFFE ID in CSR must be an agent ID")
        issued = await self._call(CONNECT_CA_SIGN, replace(request, datacenter=self._datacenter))
        return AgentCertificate(
            issued_cert=issued,
            connect_ca_roots=await self.read_roots(DCSpecificRequest()),
            manual_ca_roots=tls.authorities,
            verify_server_hostname=tls.verifies_server_names,
        )

    async def _require_write(self, token: str, subject: ServiceIdentity | AgentIdentity) -> None:
        identity = await self._resolver.resolve(token)
        if isinstance(subject, ServiceIdentity):
            identity.require(SERVICE, Access.WRITE, subject.service)
        else:
            identity.require(NODE, Access.WRITE, subject.node)


def _may_name_server(name: str) -> bool:
    return "*" in name or name.lower().startswith("server.")


def _check_agent_names(names: Iterable[str]) -> None:
    """Refuse the names of servers: with such a certificate, a client could act as one, and write into the Raft log."""
    for name in names:
        if _may_name_server(name):
            raise InvalidRequest(f"auto_encrypt.dns_san: {name!r:.100} is reserved for servers, choose a different name")


def _parse_signing_request(text: str) -> "SigningRequest":
    from discovery.features.mesh.ca import certificates

    return certificates.parse_signing_request(text)
