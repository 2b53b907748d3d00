"""RPC endpoints of the CA. If the mesh is disabled, they return the same error as a Consul server."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from discovery.acl.permissions import MESH, NODE, SERVICE, Access
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.base.redaction import HIDDEN
from discovery.config.secrets import is_secret_name
from discovery.features.mesh import schema
from discovery.features.mesh.ca.identity import (
    AgentIdentity,
    GatewayIdentity,
    Identity,
    ServerIdentity,
    ServiceIdentity,
    trust_domain,
)
from discovery.features.mesh.ca.roots import to_public
from discovery.features.mesh.ca.settings import VAULT, hide_private_key
from discovery.features.mesh.leader.connect_ca import MeshCa, read_ca, read_roots
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import DCSpecificRequest, Empty
from discovery.server.access.call import OPEN, OPERATOR_WRITE, SELF_CHECKED, Rule
from discovery.server.context import ServerContext
from discovery.server.leader.primary import NotPrimary
from discovery.state.store import StateStore
from discovery.tasks import load_module
from discovery.transport.tls import Tls

if TYPE_CHECKING:
    from discovery.features.mesh.ca.certificates import SigningRequest

_CREATION_TIMEOUT: Final = 10.0
"""Maximum number of seconds for which a request waits until the CA is created."""


async def _refuse(_request: Any) -> Any:
    raise RequestFailed("Connect must be enabled in order to use this endpoint", kind=ErrorKind.MESH_DISABLED)


class ConnectCaEndpoints:
    """Adds the endpoints to a server. `ca` is None if Connect is disabled."""

    def __init__(self, server: ServerContext, ca: MeshCa | None) -> None:
        self._ca = ca
        self._reader = server.reader
        self._blocking_queries = server.blocking_queries
        self._resolver = server.identities
        self._datacenter = server.options.datacenter
        self._build_reply = server.build_reply
        self._call = server.dispatcher.call

        def add[Request: msgspec.Struct, Reply](
            method: Method[Request, Reply],
            handler: Callable[[Request], Awaitable[Reply]],
            rule: Rule[Request, Reply],
            allow_stale: bool = False,
        ) -> None:
            server.add_endpoint(method, _refuse if ca is None else handler, rule=rule, allow_stale=allow_stale)

        add(schema.CONNECT_CA_ROOTS, self.read_roots, OPEN, allow_stale=True)
        # The handler finds the name of the service or the agent in the certificate.
        add(schema.CONNECT_CA_SIGN, self._sign, SELF_CHECKED)
        add(schema.CONNECT_CA_SIGN_INTERMEDIATE, self._sign_intermediate, OPERATOR_WRITE)
        # Consul requires write access even for reads, because the settings may contain a private key.
        add(schema.CONNECT_CA_CONFIGURATION_GET, self._read_configuration, OPERATOR_WRITE)
        add(schema.CONNECT_CA_CONFIGURATION_SET, self._configure, OPERATOR_WRITE)
        if server.tls is not None:
            server.hooks.uncertified_endpoints[schema.AUTO_ENCRYPT_SIGN] = partial(self.issue_to_agent, tls=server.tls)

    async def read_roots(self, request: DCSpecificRequest) -> schema.CaRoots:
        """Return the roots. Right after the first election, wait until there is one."""
        ca = await self._read_ca()
        result = await self._blocking_queries.run_request(request, read_roots)
        # The trust domain may have changed while the query waited.
        ca = (await self._reader.read(read_ca)).value or ca
        roots = to_public(result.value)
        active = next((root.id for root in roots if root.active), "")
        return self._build_reply(
            schema.CaRoots,
            request,
            result.index,
            active_root_id=active,
            trust_domain=trust_domain(ca.cluster_id),
            roots=roots,
        )

    async def _read_ca(self, *, needs_vault: bool = True) -> schema.StoredCa:
        """Return the CA. Right after the first election, wait until it has a root.

        Without `needs_vault`, do not wait for a root from Vault, so that an operator can correct the settings.
        """
        assert self._ca is not None
        found = await self._reader.read(read_ca)
        deadline = asyncio.get_running_loop().time() + _CREATION_TIMEOUT
        while found.value is None or not (await self._reader.read(read_roots)).value:
            if found.value is not None and found.value.provider == VAULT and not needs_vault:
                break
            if failure := self._ca.failure:
                raise RequestFailed(f"cluster has no CA bootstrapped yet: {failure.text}", status=max(failure.status, 500))
            self._ca.request_creation()
            remaining = deadline - asyncio.get_running_loop().time()
            if remaining <= 0:
                primary = self._ca.primary
                reason = (
                    f": the primary datacenter {primary.name} has not signed it, see the log of the leader" if primary else ""
                )
                if found.value is not None and found.value.provider == VAULT:
                    reason = reason or ": Vault has not returned a root, see the log of the leader"
                raise RequestFailed(f"cluster has no CA bootstrapped yet{reason}")
            found = await self._blocking_queries.run(read_ca, found.index, min(remaining, 1.0))
        return found.value

    async def _read_configuration(self, _request: DCSpecificRequest) -> schema.CaConfiguration:
        ca = await self._read_ca(needs_vault=False)
        config = ca.config
        if ca.provider != VAULT:
            # The built-in CA ignores credentials, such as those that remain from Vault, so no client needs them back.
            config = {name: HIDDEN if value and is_secret_name(name) else value for name, value in config.items()}
        return schema.CaConfiguration(
            cluster_id=ca.cluster_id,
            provider=ca.provider,
            config=hide_private_key(config, is_set=ca.has_configured_key),
            force_without_cross_signing=ca.force_without_cross_signing,
            create_index=ca.create_index,
            modify_index=ca.modify_index,
        )

    async def _configure(self, request: schema.CaConfigurationRequest) -> Empty:
        if request.config is None:
            raise InvalidRequest("must provide the configuration of the CA")
        await self._read_ca(needs_vault=False)
        assert self._ca is not None
        await self._ca.configure(request.config)
        return Empty()

    async def _sign(self, request: schema.CaSignRequest) -> schema.IssuedCertificate:
        ca = await self._read_ca()
        parsed = await read_signing_request(request.csr)
        subject = parsed.identity
        domain = trust_domain(ca.cluster_id)
        if isinstance(subject, AgentIdentity):
            _check_agent_names(parsed.dns_names)
        former = {trust_domain(root.external_trust_domain) for root in (await self._reader.read(read_roots)).value}
        if isinstance(subject, AgentIdentity) or subject.trust_domain in former:
            # An agent does not know the trust domain before its first certificate, and learns of a change a moment later.
            subject = replace(subject, trust_domain=domain)
            parsed = replace(parsed, identity=subject)
        if isinstance(subject, ServiceIdentity) and parsed.dns_names:
            names = await self._reader.read(self._select_gateway_names, subject.service, parsed.dns_names)
            parsed = replace(parsed, gateway_names=names)
        if subject.trust_domain.lower() != domain:
            raise InvalidRequest(f"SPIFFE ID in CSR from a different trust domain: {subject.trust_domain}, we are {domain}")
        await self._require_write(request.token, subject)
        if subject.datacenter != self._datacenter:
            raise InvalidRequest(f"SPIFFE ID in CSR from a different datacenter: {subject.datacenter}, we are {self._datacenter}")
        assert self._ca is not None
        return await self._ca.sign(parsed)

    async def _sign_intermediate(self, request: schema.CaSignRequest) -> str:
        assert self._ca is not None
        if self._ca.primary is not None:
            raise NotPrimary(self._ca.primary.name)
        await self._read_ca()
        return await self._ca.sign_intermediate(request.csr)

    def _select_gateway_names(self, store: StateStore, service: str, names: Iterable[str]) -> tuple[str, ...]:
        """Return the requested DNS names that the service has as an ingress gateway."""
        entry = store.config_entries.get("ingress-gateway", service).value
        if entry is None or entry["Name"] != service:
            return ()
        services = [item for listener in entry.get("Listeners") or () for item in listener.get("Services") or ()]
        hosts = {host.partition(":")[0] for item in services for host in item.get("Hosts") or () if not _may_name_server(host)}
        # In a datacenter named `ingress`, the wildcard would match its servers.
        return tuple(name for name in names if name in hosts or (name.startswith("*.ingress.") and self._datacenter != "ingress"))

    async def issue_to_agent(self, request: schema.CaSignRequest, tls: Tls) -> schema.AgentCertificate:
        """Issue the certificate of a client agent that has none yet."""
        if self._ca is None:
            raise RequestFailed("AutoEncrypt.AllowTLS must be enabled in order to use this endpoint")
        parsed = await read_signing_request(request.csr)
        if not isinstance(parsed.identity, AgentIdentity):
            raise InvalidRequest("SPIFFE ID in CSR must be an agent ID")
        issued = await self._call(schema.CONNECT_CA_SIGN, replace(request, datacenter=self._datacenter))
        return schema.AgentCertificate(
            issued_cert=issued,
            connect_ca_roots=await self.read_roots(DCSpecificRequest()),
            manual_ca_roots=tls.ca_certificates,
            verify_server_hostname=tls.verifies_server_names,
        )

    async def _require_write(self, token: str, subject: Identity | ServerIdentity) -> None:
        identity = await self._resolver.resolve(token)
        if isinstance(subject, ServiceIdentity):
            identity.require(SERVICE, Access.WRITE, subject.service)
        elif isinstance(subject, GatewayIdentity):
            identity.require(MESH, Access.WRITE)
        else:
            assert isinstance(subject, AgentIdentity)
            identity.require(NODE, Access.WRITE, subject.node)


def _may_name_server(name: str) -> bool:
    return "*" in name or name.lower().startswith("server.")


def _check_agent_names(names: Iterable[str]) -> None:
    """Reject the names of servers: with such a certificate, a client could act as one, and write into the Raft log."""
    for name in names:
        if _may_name_server(name):
            raise InvalidRequest(f"auto_encrypt.dns_san: {name!r:.100} is reserved for servers, choose a different name")


async def read_signing_request(text: str) -> SigningRequest:
    await load_module("discovery.features.mesh.ca.certificates")
    from discovery.features.mesh.ca.certificates import parse_signing_request

    return await asyncio.to_thread(parse_signing_request, text)
