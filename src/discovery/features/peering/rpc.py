"""`Peering.*`: tokens, establishment, reads and deletion. Each datacenter has its own peerings."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final

import msgspec

from discovery.acl.permissions import MESH, PEERING, SERVICE
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.base.structs import replace
from discovery.features.mesh import rpc as mesh
from discovery.features.mesh.ca.identity import ServerIdentity
from discovery.features.mesh.rpc.connect_ca import read_signing_request
from discovery.features.mesh.schema import CONNECT_CA_ROOTS, CaRoots, CaSignRequest, IssuedCertificate
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import DCSpecificRequest, Empty
from discovery.server.access.call import READ, SERVERS_ONLY, WRITE, Call, CommonRule, Rule, requires, select
from discovery.server.access.catalog_reads import sees_service
from discovery.server.context import ServerContext
from discovery.state.store import StateStore
from discovery.tasks import runtime
from discovery.validation.services import validate_metadata
from discovery.wire.grpc import GrpcError, Status
from discovery.wire.protobuf import InvalidMessage

from . import EXPORTED_SERVICES, HEALTHY, SILENCE, wire
from . import schema as s
from .leader import Streams, get_secrets
from .state import State, is_same_secret
from .token import Token, decode_token, encode_token, format_server_name
from .transport import dial

_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_ADDRESS_WAIT_SECONDS: Final = 5.0
"""Time for which a token waits until a new leader has registered the servers."""
_RETRY_SECONDS: Final = 5.0
"""Time for which an establishment begins further rounds through the addresses of the token."""
_RETRY_PAUSE_SECONDS: Final = 0.5
_EXCHANGE_SECONDS: Final = 10.0
_ESTABLISH_SECONDS: Final = 25.0

_Series = list[tuple[tuple[str, ...], float]]


def install(server: ServerContext) -> Streams:
    streams = Streams(server)
    peerings = Peerings(server, streams)
    server.add_leader_task(streams.run)

    def add[Request: msgspec.Struct, Reply](
        method: Method[Request, Reply], handler: Callable[[Request], Awaitable[Reply]], rule: Rule[Request, Reply]
    ) -> None:
        async def refuse(request: Request) -> Reply:
            # The imports of earlier peerings are still served, so the operator must be able to see and to delete these.
            has_peerings = await server.reader.read(lambda store: bool(store.feature(State).peerings.rows))
            if method in (s.PEERING_LIST, s.PEERING_DELETE) and has_peerings:
                return await handler(request)
            text = "peering must be enabled to use this endpoint: set peering.enabled on all servers"
            raise RequestFailed(text, kind=ErrorKind.PEERING_DISABLED)

        is_enabled = server.agent_options.peering.enabled
        server.add_endpoint(method, handler if is_enabled else refuse, rule=rule, allow_stale=not method.write)

    may_write: CommonRule = Rule(check=requires(PEERING, WRITE))
    add(s.PEERING_GENERATE_TOKEN, peerings.generate_token, may_write)
    add(s.PEERING_ESTABLISH, peerings.establish, may_write)
    add(s.PEERING_DELETE, peerings.delete, may_write)
    add(s.PEERING_LIST, peerings.read, Rule(check=requires(PEERING, READ)))
    add(s.PEERING_EXPORTS, peerings.read_exports, Rule(filter=_filter_exports))
    add(s.PEERING_EXCHANGE_SECRET, peerings.exchange_secret, SERVERS_ONLY)
    add(s.PEERING_SIGN_SERVER, peerings.sign_server, SERVERS_ONLY)
    server.metrics.set_reader(HEALTHY, _poll(server, lambda _store, peering: peering.state == s.ACTIVE))
    server.metrics.set_reader(EXPORTED_SERVICES, _poll(server, lambda store, peering: len(peerings.list_sent(store, peering))))
    server.metrics.set_reader(SILENCE, _poll(server, peerings.find_silence_seconds))
    return streams


async def _filter_exports(call: Call[object], reply: s.IndexedExports) -> s.IndexedExports:
    """Show all names to a token that may change the exports, as Consul does."""
    if call.allows(MESH, WRITE) or call.sees_all((SERVICE,)):
        return reply
    visible = await select(call, reply.services, sees_service)
    return reply if len(visible) == len(reply.services) else call.mark_filtered(replace(reply, services=visible))


class Peerings:
    """Handlers of the RPC methods."""

    def __init__(self, server: ServerContext, streams: Streams) -> None:
        self._server = server
        self._streams = streams

    # --- The acceptor -------------------------------------------------------------------------------------------------

    async def generate_token(self, request: s.TokenRequest) -> s.TokenReply:
        server = self._server
        _require_valid(request.peer_name, request.meta)
        if server.agent_options.ports.grpc_tls <= 0:
            raise RequestFailed("TLS for gRPC must be enabled when generating peering tokens: set ports.grpc_tls on all servers")
        roots = await self._read_roots()
        addresses = await self._wait_for_addresses()
        secret = runtime.create_uuid()
        token = Token(
            ca=[root.root_cert.rstrip("\n") + "\n" for root in roots.roots or ()],
            manual_server_addresses=request.server_external_addresses or None,
            server_addresses=addresses,
            server_name=format_server_name(server.options.datacenter, roots.trust_domain),
            peer_id=await server.propose(s.TokenCreation(runtime.create_uuid(), request.peer_name, request.meta or None, secret)),
            establishment_secret=secret,
            remote=s.Remote(datacenter=server.options.datacenter),
        )
        return s.TokenReply(peering_token=encode_token(token))

    async def _read_roots(self) -> CaRoots:
        return await self._server.dispatcher.call(CONNECT_CA_ROOTS, DCSpecificRequest(datacenter=self._server.options.datacenter))

    async def _wait_for_addresses(self) -> list[str]:
        deadline = runtime.monotonic() + _ADDRESS_WAIT_SECONDS
        index = 0
        while (remaining := deadline - runtime.monotonic()) > 0:
            found = await self._server.blocking_queries.run(
                lambda store: store.feature(State).list_server_addresses(), index, remaining
            )
            if found.value:
                return found.value
            index = found.index
        raise RequestFailed("the catalog has no server with a port for gRPC with TLS yet, try again")

    async def sign_server(self, request: CaSignRequest) -> IssuedCertificate:
        identity = ServerIdentity((await self._read_roots()).trust_domain, self._server.options.datacenter)
        parsed = await read_signing_request(request.csr)
        ca = await self._server.load_feature(mesh.install)
        assert ca is not None, "reading the roots fails if Connect is disabled"
        name = format_server_name(identity.datacenter, identity.trust_domain)
        return await ca.sign(replace(parsed, identity=identity, dns_names=(name,)))

    async def exchange_secret(self, request: s.ExchangeRequest) -> str:
        secrets = await self._server.reader.read(get_secrets, request.peer_id)
        # Anyone can send this request, so a wrong secret must not reach the log.
        if not is_same_secret(request.establishment_secret, secrets.establishment):
            return ""
        command = s.SecretExchange(request.peer_id, request.establishment_secret, runtime.create_uuid())
        return command.pending if await self._server.propose(command) else ""

    # --- The dialer ---------------------------------------------------------------------------------------------------

    async def establish(self, request: s.EstablishRequest) -> Empty:
        server = self._server
        _require_valid(request.peer_name, request.meta)
        token = decode_token(request.peering_token)
        roots = await self._read_roots()
        if token.server_name == format_server_name(server.options.datacenter, roots.trust_domain):
            raise InvalidRequest(
                f'cannot create a peering within the same cluster "{token.server_name}": use the token at the other cluster',
            )
        peering = s.Peering(
            id=runtime.create_uuid(),
            name=request.peer_name,
            meta=request.meta or None,
            peer_ca_pems=token.ca,
            peer_id=token.peer_id,
            peer_server_name=token.server_name,
            peer_server_addresses=token.server_addresses,
            manual_server_addresses=token.manual_server_addresses or None,
            remote=token.remote,
        )
        # As in Consul, the peering is stored as pending first, and stays so if the exchange fails. The token works only once,
        # so a name conflict or a lost quorum must fail the request before the exchange.
        await server.propose(s.Establishment(peering))
        await server.propose(s.Establishment(peering, await _obtain_secret(peering, token.establishment_secret)))
        server.log.info("Established the peering %s", peering.name)
        return Empty()

    # --- Both ---------------------------------------------------------------------------------------------------------

    async def delete(self, request: s.DeletionRequest) -> Empty:
        if peering := await self._server.reader.read(lambda store: store.feature(State).find(request.name.lower())):
            await self._server.propose(s.PeeringEnd(peering.id, is_deletion=True))
            self._server.log.info("Deleted the peering %s", peering.name)
        return Empty()

    async def read(self, request: s.PeeringQuery) -> s.IndexedPeerings:
        found = await self._server.blocking_queries.run_request(request, lambda store: store.feature(State).list_peerings())
        selected = [peering for peering in found.value if request.name.lower() in ("", peering.name)]
        shown = await self._server.reader.read(lambda store: [self._show(store, peering) for peering in selected])
        return self._server.build_reply(s.IndexedPeerings, request, found.index, peerings=shown)

    def _show(self, store: StateStore, peering: s.Peering) -> s.Peering:
        status = replace(
            self._streams.find_times(peering.id) or s.StreamStatus(),
            imported_services=store.feature(State).list_imported(peering.name) or None,
            exported_services=self.list_sent(store, peering) or None,
        )
        times = filter(None, (peering.last_contact, status.last_heartbeat, status.last_receive))
        return replace(peering, stream_status=status, last_contact=max(times, default=None))

    def find_silence_seconds(self, store: StateStore, peering: s.Peering) -> float:
        """Return the time since the last message, or 0 if there has been none."""
        last_contact = self._show(store, peering).last_contact
        return max(0, runtime.time_ns() - last_contact) / 1e9 if last_contact else 0

    def list_sent(self, store: StateStore, peering: s.Peering) -> list[str]:
        """Return the exported names, unless the peering has not had a stream yet."""
        return store.feature(State).list_exports(peering.name).value.names if peering.state in (s.ACTIVE, s.FAILING) else []

    async def read_exports(self, request: s.PeeringQuery) -> s.IndexedExports:
        found = await self._server.blocking_queries.run_request(
            request, lambda store: store.feature(State).list_exports(request.name)
        )
        return self._server.build_reply(s.IndexedExports, request, found.index, services=found.value.services)


def _poll(server: ServerContext, compute: Callable[[StateStore, s.Peering], float]) -> Callable[[], _Series]:
    """Return the reader of a gauge with one value for each peering."""

    def read(store: StateStore) -> _Series:
        return [((each.name, each.id), compute(store, each)) for each in store.feature(State).list_peerings().value]

    return server.reader.poll(read, [])


def _require_valid(name: str, meta: Mapping[str, str] | None) -> None:
    if not _NAME.fullmatch(name):
        raise InvalidRequest(
            f"{name} is not a valid peer name: a valid peering name must consist of lower case alphanumeric characters or '-',"
            " and must start and end with an alphanumeric character",
        )
    if error := next(validate_metadata(meta), ""):
        raise InvalidRequest(f"meta tags failed validation: {error}")


async def _obtain_secret(peering: s.Peering, establishment_secret: str) -> str:
    """Exchange the secret of a token for a stream secret, at any server of the acceptor. Raises `RequestFailed`."""
    message = wire.encode_exchange_request(peering.peer_id, establishment_secret)
    last_round = runtime.monotonic() + _RETRY_SECONDS
    reasons: dict[str, str] = {}
    with suppress(TimeoutError):
        async with asyncio.timeout(_ESTABLISH_SECONDS):
            while runtime.monotonic() < last_round:
                for address in peering.dial_addresses:
                    try:
                        connection = await dial(address, peering.peer_server_name, peering.peer_ca_pems or ())
                        reply = await connection.call(s.EXCHANGE_SECRET_PATH, message, timeout=_EXCHANGE_SECONDS)
                        if secret := wire.decode_exchange_reply(reply):
                            return secret
                        reasons[address] = "it has sent an empty secret"
                    except InvalidMessage as error:
                        reasons[address] = f"its reply is invalid: {error}"
                    except GrpcError as error:
                        if error.status == Status.PERMISSION_DENIED:
                            text = "a new peering token must be generated: the other cluster has rejected its secret"
                            raise RequestFailed(text, status=403) from None
                        reasons[address] = str(error)
                await asyncio.sleep(_RETRY_PAUSE_SECONDS)
    details = "; ".join(f'through address "{address}": {reason}' for address, reason in reasons.items())
    raise RequestFailed(f"failed to exchange peering secret {details:.2000}")
