"""Handlers of the gRPC methods."""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError
from discovery.daemon.features import AgentContext
from discovery.features.login.schema import ACL_LOGIN, ACL_LOGOUT, LoginParams, LoginRequest, LogoutRequest
from discovery.http.audit import describe_token
from discovery.server.context import ServerContext
from discovery.transport.grpc.calls import Call
from discovery.wire.grpc import GrpcError, Status
from discovery.wire.protobuf import decode

from . import messages as m
from .bootstrap import get_bootstrap_params
from .calls import MAX_FIELDS, Handler, identify, require_default_tenancy, require_token
from .servers import ServerWatch

_MAX_DNS_BYTES: Final = 65_535


class Handlers:
    def __init__(self, agent: AgentContext, server: ServerContext) -> None:
        self.log_in: Handler = partial(_log_in, agent)
        self.log_out: Handler = partial(_log_out, agent, server)
        self.list_features: Handler = partial(_list_features, server)
        self.get_bootstrap_params: Handler = partial(get_bootstrap_params, server)
        self.watch_servers: Handler = ServerWatch(server).serve
        self.query_dns: Handler = partial(_query_dns, agent, server)


async def _log_in(agent: AgentContext, data: bytes, call: Call) -> bytes:
    request = decode(m.LoginRequest, data, max_fields=MAX_FIELDS)
    require_default_tenancy(namespace=request.namespace, partition=request.partition)
    meta = {entry.key: entry.value for entry in request.meta}
    params = LoginParams(auth_method=request.auth_method, bearer_token=request.bearer_token, meta=meta or None)
    login = LoginRequest(auth=params, datacenter=request.datacenter, received_by=agent.http.api.receiver)
    token = await agent.delegate.call(ACL_LOGIN, login)
    call.caller = {"accessor_id": token.accessor_id, "description": token.description}
    return m.LoginResponse(token=m.Token(accessor_id=token.accessor_id, secret_id=token.secret_id)).SerializeToString()


async def _log_out(agent: AgentContext, server: ServerContext, data: bytes, call: Call) -> bytes:
    request = decode(m.LogoutRequest, data, max_fields=MAX_FIELDS)
    if not (secret := request.token) and agent.access.enabled:
        raise GrpcError(Status.INVALID_ARGUMENT, "the request has no token, expected the secret ID from a login")
    if agent.http.audit is not None and agent.access.enabled:
        call.caller = await describe_token(identify(server, secret))
    logout = LogoutRequest(token=secret, datacenter=request.datacenter, received_by=agent.http.api.receiver)
    try:
        await agent.delegate.call(ACL_LOGOUT, logout)
    except DiscoveryError as error:
        # A token that has expired or was deleted needs no logout.
        if error.kind is not ErrorKind.TOKEN_UNKNOWN:
            raise
    return b""


async def _list_features(server: ServerContext, data: bytes, call: Call) -> bytes:
    decode(m.FeaturesRequest, data, max_fields=MAX_FIELDS)
    await require_token(server, call)
    features = [m.Feature(name=name, supported=True) for name in (m.Feature.WATCH_SERVERS, m.Feature.ENVOY_BOOTSTRAP)]
    return m.FeaturesResponse(features=features).SerializeToString()


async def _query_dns(agent: AgentContext, server: ServerContext, data: bytes, call: Call) -> bytes:
    request = decode(m.DnsRequest, data, max_fields=MAX_FIELDS)
    packet = request.packet
    protocol = request.protocol
    if protocol not in (request.TCP, request.UDP):
        raise GrpcError(
            Status.INVALID_ARGUMENT, f"the protocol is {protocol}, expected {request.TCP} for TCP or {request.UDP} for UDP"
        )
    token = (call.metadata.token or agent.tokens.default) if server.identities.enabled else None
    if token:
        # Wait for a new token. The lookup reports a rejection in DNS, because after an error the application gets no response.
        with suppress(DiscoveryError):
            await identify(server, token)
    responses: asyncio.Queue[bytes] = asyncio.Queue()
    if len(packet) <= _MAX_DNS_BYTES:
        agent.dns.handle_query(packet, call.client, responses.put_nowait, tcp=protocol == request.TCP, token=token)
        if response := await responses.get():
            return m.DnsResponse(packet=response).SerializeToString()
    raise GrpcError(Status.INVALID_ARGUMENT, "the message is not a DNS query")
