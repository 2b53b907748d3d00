"""Methods of a server's gRPC ports. docs/dataplane-reference.md lists them with their access rules and statuses.

Source of the field numbers: the definitions in Consul's Go module `proto-public`.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError
from discovery.daemon.features import AgentContext
from discovery.features.login.schema import ACL_LOGIN, ACL_LOGOUT, LoginParams, LoginRequest, LogoutRequest
from discovery.http.audit import describe_token
from discovery.server.context import ServerContext
from discovery.server.request_limits import PortLimits, RequestLimits
from discovery.transport.grpc.calls import Call
from discovery.wire.grpc import GrpcError, Status
from discovery.wire.protobuf import Message, encode_message

from .bootstrap import get_bootstrap_params
from .calls import add_method, identify, require_default_tenancy, require_token
from .servers import ServerWatch

_SERVER_WATCH = 1
_ENVOY_BOOTSTRAP = 3
_FEATURES: Final = encode_message({1: [encode_message({1: each, 2: True}) for each in (_SERVER_WATCH, _ENVOY_BOOTSTRAP)]})
_TCP = 1
_UDP = 2
_MAX_DNS_BYTES: Final = 65_535
_MAX_ENTRY_FIELDS: Final = 4


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    server = agent.server
    shared_limits = agent.mode.request_limit
    assert server is not None
    assert isinstance(shared_limits, RequestLimits)
    limits = PortLimits(shared_limits, agent.options.limits.client_request_rate, is_server=lambda _: False)
    add = partial(add_method, agent.grpc)
    add("acl.ACLService/Login", partial(_log_in, agent), limits, is_write=True, audit=agent.http.audit)
    add("acl.ACLService/Logout", partial(_log_out, agent, server), limits, is_write=True, audit=agent.http.audit)
    add("dataplane.DataplaneService/GetSupportedDataplaneFeatures", partial(_list_features, server), limits)
    add("dataplane.DataplaneService/GetEnvoyBootstrapParams", partial(get_bootstrap_params, server), limits)
    add("serverdiscovery.ServerDiscoveryService/WatchServers", ServerWatch(server).serve, limits, kind="server_stream")
    # As at the DNS port, lookups have their own limits instead of the request rates.
    add("dns.DNSService/Query", partial(_query_dns, agent, server), None)
    yield


async def _log_in(agent: AgentContext, request: Message, call: Call) -> bytes:
    require_default_tenancy(namespace=request.get_text(4), partition=request.get_text(5))
    entries = (Message(entry, _MAX_ENTRY_FIELDS) for entry in request.get_repeated(3))
    meta = {entry.get_text(1): entry.get_text(2) for entry in entries}
    params = LoginParams(auth_method=request.get_text(1), bearer_token=request.get_text(2), meta=meta or None)
    login = LoginRequest(auth=params, datacenter=request.get_text(6), received_by=agent.http.api.receiver)
    token = await agent.delegate.call(ACL_LOGIN, login)
    call.caller = {"accessor_id": token.accessor_id, "description": token.description}
    return encode_message({1: encode_message({1: token.accessor_id, 2: token.secret_id})})


async def _log_out(agent: AgentContext, server: ServerContext, request: Message, call: Call) -> bytes:
    if not (secret := request.get_text(1)) and agent.access.enabled:
        raise GrpcError(Status.INVALID_ARGUMENT, "the request has no token, expected the secret ID from a login")
    if agent.http.audit is not None and agent.access.enabled:
        call.caller = await describe_token(identify(server, secret))
    logout = LogoutRequest(token=secret, datacenter=request.get_text(2), received_by=agent.http.api.receiver)
    try:
        await agent.delegate.call(ACL_LOGOUT, logout)
    except DiscoveryError as error:
        # A token that has expired or was deleted needs no logout.
        if error.kind is not ErrorKind.TOKEN_UNKNOWN:
            raise
    return b""


async def _list_features(server: ServerContext, _request: Message, call: Call) -> bytes:
    await require_token(server, call)
    return _FEATURES


async def _query_dns(agent: AgentContext, server: ServerContext, request: Message, call: Call) -> bytes:
    packet = request.get_bytes(1)
    protocol = request.get_integer(2)
    if protocol not in (_TCP, _UDP):
        raise GrpcError(Status.INVALID_ARGUMENT, f"the protocol is {protocol}, expected {_TCP} for TCP or {_UDP} for UDP")
    token = (call.metadata.token or agent.tokens.default) if server.identities.enabled else None
    if token:
        # Wait for a new token. The lookup reports a refusal in DNS, because after an error the application gets no response.
        with suppress(DiscoveryError):
            await identify(server, token)
    responses: asyncio.Queue[bytes] = asyncio.Queue()
    if len(packet) <= _MAX_DNS_BYTES:
        agent.dns.handle_query(packet, call.client, responses.put_nowait, tcp=protocol == _TCP, token=token)
        if response := await responses.get():
            return encode_message({1: response})
    raise GrpcError(Status.INVALID_ARGUMENT, "the message is not a DNS query")
