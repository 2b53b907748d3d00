"""`/v1/agent-command/`: commands for the agent of any node."""

from typing import Final

from discovery.base.errors import DiscoveryError, RemoteError, RequestFailed, is_unknown_method
from discovery.features.agent_commands.schema import (
    AGENT_COMMAND_SEND,
    AgentCommand,
    SendRequest,
    validate_command,
)
from discovery.http.endpoints.access import server_decides
from discovery.http.endpoints.agent import CHECK_RUN_ORIGINALS, DRAIN_ORIGINALS, counting_header
from discovery.http.openapi.operation import COMMON, documented
from discovery.http.request.context import RequestContext
from discovery.http.request.json_body import Decoder
from discovery.http.response.reply import Reply
from discovery.http.routes import Route
from discovery.model.agent import CheckRun

_ERROR_STATUSES: Final = (400, 403, 404, 409, 429, 503, 504)
_command_body: Final = Decoder(AgentCommand)


@documented(
    "Tells the agent on any node to run a check, toggle maintenance mode or drain a service.",
    subpath="{node}",
    params=COMMON,
    body=AgentCommand,
    reply=dict[str, CheckRun],
)
async def send_command(context: RequestContext) -> Reply:
    node = context.require_subpath("Missing node name")
    command = await context.decode_body(_command_body)
    validate_command(command)
    try:
        result = await context.call(AGENT_COMMAND_SEND, SendRequest(node=node, command=command, **context.request_fields()))
    except RemoteError as error:
        if not is_unknown_method(error):
            raise
        raise RequestFailed(
            "The servers run Consul, which passes no commands to agents. Run the command on its node, or upgrade the servers."
        ) from None
    if result.error:
        raise DiscoveryError(result.error, status=result.status if result.status in _ERROR_STATUSES else 500)
    return context.json_reply({"Check": result.check} if result.check is not None else {}, headers=counting_header(context))


ROUTES: Final = (
    Route(
        "/v1/agent-command/",
        {"PUT": send_command},
        server_decides,
        originals=("/v1/agent/maintenance", *DRAIN_ORIGINALS, *CHECK_RUN_ORIGINALS),
    ),
)
