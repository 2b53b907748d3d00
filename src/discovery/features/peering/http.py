"""`/v1/peering/`, `/v1/peerings` and `/v1/internal/ui/exported-services`."""

from typing import ClassVar, Final

from discovery.base.errors import InvalidRequest, NotFound
from discovery.http.endpoints.access import server_decides
from discovery.http.openapi.operation import COMMON, READ, documented
from discovery.http.request.context import RequestContext
from discovery.http.request.json_body import Decoder
from discovery.http.response.reply import Reply
from discovery.http.routes import CATALOG_READS, Route, without_namespaces
from discovery.model.records import Record
from discovery.syntax.field_names import always

from . import schema as s
from .token import require_addresses


class TokenParams(Record, frozen=True, kw_only=True):
    """`server_external_addresses` replace the addresses of the servers, for example by that of a load balancer."""

    scope_fields: ClassVar[tuple[str, ...]] = ("partition",)

    peer_name: str = always(str)
    meta: dict[str, str] | None = None
    server_external_addresses: list[str] | None = None


class EstablishParams(Record, frozen=True, kw_only=True):
    scope_fields: ClassVar[tuple[str, ...]] = ("partition",)

    peer_name: str = always(str)
    peering_token: str = always(str)
    meta: dict[str, str] | None = None


class ExportedName(Record, frozen=True, kw_only=True):
    name: str = always(str)
    datacenter: str = always(str)


_token_body: Final = Decoder(TokenParams)
_establish_body: Final = Decoder(EstablishParams)
_DECODING_FAILED: Final = "Body decoding failed: "
_NO_NAME: Final = "Must specify a name to fetch."


@documented(
    "Generates a peering token that another cluster can use to peer with this one.",
    params=COMMON,
    body=TokenParams,
    reply=s.TokenReply,
)
async def generate_token(context: RequestContext) -> Reply:
    body = await context.decode_body(_token_body, _DECODING_FAILED)
    if not body.peer_name:
        raise InvalidRequest("PeerName is required in the payload when generating a new peering token.")
    try:
        require_addresses(body.server_external_addresses or ())
    except InvalidRequest as error:
        context.warn([f"The other cluster will reject this token: {error.text}"])
    request = s.TokenRequest(
        peer_name=body.peer_name,
        meta=body.meta,
        server_external_addresses=body.server_external_addresses,
        **context.request_fields(),
    )
    return context.json_reply(await context.call(s.PEERING_GENERATE_TOKEN, request))


@documented(
    "Establishes a peering with the cluster that generated the peering token.",
    params=COMMON,
    body=EstablishParams,
    reply=dict[str, str],
)
async def establish(context: RequestContext) -> Reply:
    body = await context.decode_body(_establish_body, _DECODING_FAILED)
    for name, value in (("PeerName", body.peer_name), ("PeeringToken", body.peering_token)):
        if not value:
            raise InvalidRequest(f"{name} is required in the payload when establishing a peering.")
    fields = context.request_fields()
    await context.call(
        s.PEERING_ESTABLISH,
        s.EstablishRequest(peer_name=body.peer_name, peering_token=body.peering_token, meta=body.meta, **fields),
    )
    return context.json_reply({})


@documented("Reads a peering.", subpath="{name}", params=READ, reply=s.Peering)
async def read_peering(context: RequestContext) -> Reply:
    name = context.require_subpath(_NO_NAME)
    reply = await context.call(s.PEERING_LIST, s.PeeringQuery(name=name, **context.query_options()))
    if not reply.peerings:
        raise NotFound(f'Peering not found for "{name}"')
    return await context.query_reply(reply.peerings[0], reply)


@documented("Deletes a peering and its imported services.", subpath="{name}", params=COMMON)
async def delete_peering(context: RequestContext) -> Reply:
    await context.call(s.PEERING_DELETE, s.DeletionRequest(name=context.require_subpath(_NO_NAME), **context.request_fields()))
    return Reply(200)


@documented("Lists peerings.", params=READ, reply=list[s.Peering])
async def list_peerings(context: RequestContext) -> Reply:
    reply = await context.call(s.PEERING_LIST, s.PeeringQuery(**context.query_options()))
    return await context.query_reply(reply.peerings, reply)


@documented("Lists the services exported to a peer.", params=(*READ, "peer"), reply=list[ExportedName])
async def list_exports(context: RequestContext) -> Reply:
    if not (peer := context.params.get("peer")):
        raise InvalidRequest("must provide PeerName: add the parameter ?peer")
    reply = await context.call(s.PEERING_EXPORTS, s.PeeringQuery(name=peer, **context.query_options()))
    return await context.query_reply([ExportedName(name=name, datacenter=context.datacenter) for name in reply.services], reply)


ROUTES: Final = without_namespaces(
    Route("/v1/peering/token", {"POST": generate_token}, server_decides),
    Route("/v1/peering/establish", {"POST": establish}, server_decides),
    Route("/v1/peering/", {"GET": read_peering, "DELETE": delete_peering}, server_decides),
    Route("/v1/peerings", {"GET": list_peerings}, server_decides),
    Route("/v1/internal/ui/exported-services", {"GET": list_exports}, server_decides, originals=CATALOG_READS),
)
