"""`/v1/agent/` and `/v1/agent-command/`: actions on services and checks that Consul's API does not have."""

from typing import Final

from discovery.features.agent_commands.schema import (
    AGENT_COMMAND_SEND,
    AgentCommand,
    SendRequest,
    parse_drain_seconds,
    validate_command,
)
from discovery.http.openapi.operation import COMMON, documented
from discovery.http.request.context import DONE, RequestContext
from discovery.http.request.json_body import Decoder
from discovery.http.response.reply import Reply
from discovery.model.agent import CheckRun
from discovery.model.errors import DiscoveryError, RemoteError, RequestFailed

_ERROR_STATUSES: Final = (400, 403, 404, 409, 429, 503, 504)
_command_body: Final = Decoder(AgentCommand)


@documented("Runs a check immediately and returns its result.", subpath="{check}", reply=CheckRun)
async def run_check(context: RequestContext) -> Reply:
    return context.json_reply(await context.api.services.run_check(context.require_subpath("Missing check ID")))


@documented(
    "Removes a service from health results and DNS, and deregisters it after a wait time.",
    subpath="{service}",
    params=("wait", "reason"),
)
async def drain_service(context: RequestContext) -> Reply:
    service_id = context.require_subpath("Missing service ID")
    context.api.services.drain_service(service_id, parse_drain_seconds(context.params.get("wait")), context.params.get("reason"))
    return DONE


@documented(
    "Lets the agent of any node run a check, change the maintenance mode or drain a service.",
    subpath="{node}",
    params=COMMON,
    body=AgentCommand,
    reply=dict[str, CheckRun],
)
async def send_command(context: RequestContext) -> Reply:
    node, command = context.require_subpath("Missing node name"), await context.decode_body(_command_body)
    validate_command(command)
    try:
        result = await context.call(AGENT_COMMAND_SEND, SendRequest(node=node, command=command, **context.request_fields()))
    except RemoteError as error:
        if "rpc: can't find" not in error.text:
            raise
        raise RequestFailed(
            "The servers run Consul or an older release, which passes no commands to agents. "
            "Run the command on its node, or upgrade the servers."
        ) from None
    if result.error:
        raise DiscoveryError(result.error, status=result.status if result.status in _ERROR_STATUSES else 500)
    return context.json_reply({"Check": result.check} if result.check is not None else {})
