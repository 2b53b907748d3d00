"""`/v1/internal/ui/frozen-checks`, which `status` and `doctor` read."""

from typing import Final

from discovery.http.endpoints.access import server_decides
from discovery.http.openapi.operation import COMMON, documented
from discovery.http.request.context import RequestContext
from discovery.http.response.reply import Reply
from discovery.http.routes import Route
from discovery.model.rpc.requests import DCSpecificRequest

from .schema import EXTERNAL_FROZEN, FrozenCheck


@documented(
    "Lists the external checks that keep their last status because no agent runs them.", params=COMMON, reply=list[FrozenCheck]
)
async def list_frozen(context: RequestContext) -> Reply:
    return context.json_reply((await context.call(EXTERNAL_FROZEN, DCSpecificRequest(**context.request_fields()))).checks)


ROUTES: Final = (Route("/v1/internal/ui/frozen-checks", {"GET": list_frozen}, server_decides, originals=("/v1/health/state/",)),)
