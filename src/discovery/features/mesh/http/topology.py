"""Views of the mesh for our web UI, `status` and `doctor`. Consul does not have these endpoints."""

from typing import Final

from discovery.base.errors import InvalidRequest
from discovery.features.mesh.schema import INTERNAL_CLOSED_PROXIES, INTERNAL_TOPOLOGY, ClosedProxy, Topology, TopologyRequest
from discovery.http.endpoints.access import server_decides
from discovery.http.openapi.operation import COMMON, CONSISTENCY, documented
from discovery.http.request.context import RequestContext
from discovery.http.response.reply import Reply
from discovery.http.routes import CATALOG_READS, Route, without_namespaces
from discovery.model.rpc.requests import DCSpecificRequest


@documented("Lists a service's callers and upstreams.", params=(*COMMON, *CONSISTENCY, "service"), reply=Topology)
async def read(context: RequestContext) -> Reply:
    name = context.params.get("service")
    if not name:
        raise InvalidRequest("Missing service name: set the parameter service")
    reply = await context.call(INTERNAL_TOPOLOGY, TopologyRequest(name=name, **context.query_options()))
    return await context.query_reply(reply.topology, reply)


@documented("Lists proxies that are rejecting all traffic.", params=(*COMMON, *CONSISTENCY), reply=list[ClosedProxy])
async def list_closed_proxies(context: RequestContext) -> Reply:
    reply = await context.call(INTERNAL_CLOSED_PROXIES, DCSpecificRequest(**context.query_options()))
    return await context.query_reply(reply.proxies, reply)


_ORIGINALS: Final = (*CATALOG_READS, "/v1/connect/intentions/match", "/v1/discovery-chain/", "/v1/catalog/gateway-services/")

ROUTES: Final = without_namespaces(
    Route("/v1/internal/ui/topology", {"GET": read}, server_decides, originals=_ORIGINALS),
    Route("/v1/internal/ui/closed-proxies", {"GET": list_closed_proxies}, server_decides, originals=CATALOG_READS),
)
