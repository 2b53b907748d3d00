"""`/v1/agent-command/`: commands for the agent of any node."""

from typing import Final

from discovery.base.errors import DiscoveryError, RemoteError, RequestFailed, is_unknown_method
from discovery.features.agent_commands.schema import (
    AGENT_COMMAND_OVERRIDE,
    AGENT_COMMAND_SEND,
    AgentCommand,
    CommandReply,
    SendRequest,
    validate_command,
)
from discovery.http.endpoints.access import server_decides
from discovery.http.endpoints.agent import CHECK_RUN_ORIGINALS, DRAIN_ORIGINALS, OVERRIDE_ORIGINALS, counting_header
from discovery.http.openapi.operation import COMMON, documented
from discovery.http.request.context import RequestContext
from discovery.http.request.json_body import Decoder
from discovery.http.response.reply import Reply
from discovery.http.routes import Route

_ERROR_STATUSES: Final = (400, 403, 404, 409, 429, 503, 504)
_command_body: Final = Decoder(AgentCommand)


@documented(
    "Tells the agent on any node to run a check, toggle maintenance mode, or drain or override a service.",
    subpath="{node}",
    params=COMMON,
    body=AgentCommand,
    reply=CommandReply,
)
async def send_command(context: RequestContext) -> Reply:
    node = context.require_subpath("Missing node name")
    command = await context.decode_body(_command_body)
    validate_command(command)
    method = AGENT_COMMAND_SEND if command.override is None else AGENT_COMMAND_OVERRIDE
    try:
        result = await context.call(method, SendRequest(node=node, command=command, **context.request_fields()))
    except RemoteError as error:
        if not is_unknown_method(error):
            raise
        problem = "Consul, which passes no commands to agents" if command.override is None else "Consul or an older release"
        raise RequestFailed(f"The servers run {problem}. Run the command on its node, or upgrade the servers.") from None
    if result.error:
        raise DiscoveryError(result.error, status=result.status if result.status in _ERROR_STATUSES else 500)
    return context.json_reply(CommandReply(check=result.check, service=result.service), headers=counting_header(context))


ROUTES: Final = (
    Route(
        "/v1/agent-command/",
        {"PUT": send_command},
        server_decides,
        originals=("/v1/agent/maintenance", *DRAIN_ORIGINALS, *CHECK_RUN_ORIGINALS, *OVERRIDE_ORIGINALS),
    ),
)
