"""`/v1/discovery-chain/`: compiled discovery chains of services."""

from typing import Final

from discovery.base.errors import InvalidRequest
from discovery.features.mesh.chains.records import Chain, ChainOverrides
from discovery.features.mesh.schema import DISCOVERY_CHAIN_GET, DiscoveryChainRequest, DiscoveryChainResponse
from discovery.http.endpoints.access import server_decides
from discovery.http.openapi.operation import READ, documented
from discovery.http.request.cached_reads import read_cached
from discovery.http.request.context import RequestContext
from discovery.http.request.json_body import DecodeError, Decoder, FieldRules, run_decoder
from discovery.http.response.reply import Reply
from discovery.http.routes import Route
from discovery.model.records import MeshGateway, Record

_body: Final = Decoder(
    ChainOverrides,
    {
        ChainOverrides: FieldRules(ignore_unknown=True, snake_case=ChainOverrides.__struct_fields__),
        MeshGateway: FieldRules(ignore_unknown=True, snake_case=MeshGateway.__struct_fields__),
    },
)
_GATEWAY_MODES: Final = ("", "default", "none", "local", "remote")


class DiscoveryChainReply(Record, frozen=True):
    """Compiled discovery chain."""

    chain: Chain | None


@documented(
    "Reads a service's compiled discovery chain.",
    subpath="{service}",
    params=(*READ, "cached", "compile-dc"),
    reply=DiscoveryChainReply,
)
async def read(context: RequestContext) -> Reply:
    _require_name(context)
    return await _read_chain(context, ChainOverrides())


@documented(
    "Reads a service's compiled discovery chain, with overrides applied.",
    subpath="{service}",
    params=(*READ, "cached", "compile-dc"),
    body=ChainOverrides,
    reply=DiscoveryChainReply,
)
async def read_with_overrides(context: RequestContext) -> Reply:
    _require_name(context)
    return await _read_chain(context, await _decode_overrides(context))


def _require_name(context: RequestContext) -> None:
    if not context.subpath:
        raise InvalidRequest("Missing chain name")


async def _decode_overrides(context: RequestContext) -> ChainOverrides:
    try:
        overrides = await run_decoder(_body.decode, await context.read_body())
    except DecodeError as error:
        raise InvalidRequest(f"Request decoding failed: {error}") from None
    mode = overrides.override_mesh_gateway.mode
    if mode not in _GATEWAY_MODES:
        raise InvalidRequest("Invalid OverrideMeshGateway.Mode parameter")
    return overrides


async def _read_chain(context: RequestContext, overrides: ChainOverrides) -> Reply:
    request = DiscoveryChainRequest(
        name=context.subpath,
        evaluate_in_datacenter=context.params.get("compile-dc"),
        override_mesh_gateway=overrides.override_mesh_gateway,
        override_protocol=overrides.override_protocol,
        override_connect_timeout=int(overrides.override_connect_timeout or 0),
        **context.query_options(),
    )
    result = await read_cached(context, DISCOVERY_CHAIN_GET, request)
    reply: DiscoveryChainResponse = result.reply
    return await result.to_reply(DiscoveryChainReply(reply.chain))


ROUTES: Final = (
    Route(
        "/v1/discovery-chain/",
        {"GET": read, "POST": read_with_overrides},
        server_decides,
        literal_names=None,
        meta_on_error=True,
        refuses_namespace=True,
    ),
)
