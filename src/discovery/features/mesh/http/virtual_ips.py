"""`/v1/internal/service-virtual-ip`: further addresses of a service, such as its cluster IP in Kubernetes."""

from typing import Final

from discovery.features.mesh.schema import INTERNAL_SET_VIRTUAL_IPS, ManualVirtualIpsRequest, ManualVirtualIpsResponse
from discovery.http.endpoints.access import server_decides
from discovery.http.openapi.operation import COMMON, documented
from discovery.http.request.context import RequestContext
from discovery.http.request.json_body import Decoder
from discovery.http.response.reply import Reply
from discovery.http.routes import Route, without_namespaces
from discovery.model.records import Record
from discovery.syntax.field_names import always, null


class ManualVirtualIps(Record, frozen=True, kw_only=True):
    """All manual addresses of a service."""

    service: str = always(str)
    addresses: list[str] | None = always(null, name="ManualVIPs")


_body: Final = Decoder(ManualVirtualIps)


@documented(
    "Replaces a service's manually assigned virtual IPs.", params=COMMON, body=ManualVirtualIps, reply=ManualVirtualIpsResponse
)
async def set_manual(context: RequestContext) -> Reply:
    body = await context.decode_body(_body, "Request decode failed: ")
    request = ManualVirtualIpsRequest(service=body.service, addresses=body.addresses or [], **context.request_fields())
    return context.json_reply(await context.call(INTERNAL_SET_VIRTUAL_IPS, request))


ROUTES: Final = without_namespaces(
    Route("/v1/internal/service-virtual-ip", {"PUT": set_manual}, server_decides, originals=("/v1/config",))
)
