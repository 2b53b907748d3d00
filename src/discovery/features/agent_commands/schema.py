"""Commands for one agent that are sent through any other. Consul does not have them.

1. `AgentCommand.Send`: the leader checks the permission, stores the command, and waits for its result.
2. `AgentCommand.Wait`: the blocking query of the agent returns.
3. `AgentCommand.Take`: the leader removes the commands of the node, and returns those whose result it still waits for. So a
   command that a restart, a restore or a former leader has left in the table is never executed, and none is executed twice.
4. `AgentCommand.Report`: the agent sends the result.

The leader and the agent exchange only durations, so their clocks may differ.
"""

from typing import Final

from discovery.base.errors import InvalidRequest
from discovery.model.agent import AgentService, CheckRun, parse_drain_seconds
from discovery.model.capabilities import Capability
from discovery.model.commands import Command
from discovery.model.overrides import ServiceOverride
from discovery.model.records import Record
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Empty, NodeSpecificRequest, QueryMeta, Request
from discovery.syntax.field_names import always, new_list
from discovery.validation.services import require_valid_override

RUN_CHECK: Final = "run-check"
ENABLE_MAINTENANCE: Final = "enable-maintenance"
DISABLE_MAINTENANCE: Final = "disable-maintenance"
DRAIN: Final = "drain"
OVERRIDE: Final = "override"
_ACTIONS: Final = (RUN_CHECK, ENABLE_MAINTENANCE, DISABLE_MAINTENANCE, DRAIN, OVERRIDE)

MAX_AGE_SECONDS: Final = 30.0
NO_COMMANDS_INDEX: Final = 1
"""Index of `AgentCommand.Wait` for a node without commands."""
_MAX_TEXT_LENGTH: Final = 4096


class AgentCommand(Record, frozen=True, kw_only=True):
    """Command for an agent: `run-check`, `enable-maintenance`, `disable-maintenance`, `drain` or `override`.

    Maintenance without a service ID applies to the node. `wait` is the duration of a drain, such as `30s`.
    """

    action: str = ""
    service_id: str = ""
    check_id: str = ""
    reason: str = ""
    wait: str = ""
    override: ServiceOverride | None = None


class SendRequest(Request, frozen=True, kw_only=True):
    """Command for the agent of `node`.

    The server sets `owner` to the service for which it has checked the token. Empty: for the node. None: ACLs are disabled.
    """

    node: str = ""
    command: AgentCommand = always(AgentCommand)
    owner: str | None = None


class StoredCommand(Record, frozen=True, kw_only=True):
    """Row of the table. `node` is folded, and `owner` is as in `SendRequest`."""

    id: str
    node: str
    command: AgentCommand
    owner: str | None = None
    index: int = 0


class TakeRequest(Request, frozen=True, kw_only=True):
    node: str = ""


class TakenCommand(Record, frozen=True, kw_only=True):
    """Command with the time in which the agent may still begin it."""

    stored: StoredCommand
    remaining_seconds: float


class TakenCommands(Record, frozen=True, kw_only=True):
    commands: list[TakenCommand] = always(new_list)


class CommandReply(Record, frozen=True, kw_only=True):
    """Result of a command that has succeeded."""

    check: CheckRun | None = None
    service: AgentService | None = None


class CommandResult(CommandReply, frozen=True, kw_only=True):
    """Result of a command. It contains an error with its HTTP status, because errors of RPC have only a text."""

    error: str = ""
    status: int = 0


class ReportRequest(Request, frozen=True, kw_only=True):
    node: str = ""
    id: str = ""
    result: CommandResult = always(CommandResult)


def validate_command(command: AgentCommand) -> None:
    """Raise `InvalidRequest` unless the command has a known action and names exactly what this action needs."""
    action = command.action
    if max(map(len, (action, command.service_id, command.check_id, command.reason, command.wait))) > _MAX_TEXT_LENGTH:
        raise InvalidRequest(f"Command is too long: each field may have {_MAX_TEXT_LENGTH} characters")
    if action not in _ACTIONS:
        raise InvalidRequest(f'Invalid Action "{action}", must be one of: {", ".join(_ACTIONS)}')
    if action == RUN_CHECK and (not command.check_id or command.service_id):
        raise InvalidRequest(f'Action "{action}" needs a CheckID, and takes no ServiceID')
    if action != RUN_CHECK and command.check_id:
        raise InvalidRequest(f'Action "{action}" takes no CheckID')
    if action in (DRAIN, OVERRIDE) and not command.service_id:
        raise InvalidRequest(f'Action "{action}" needs a ServiceID')
    if action != DRAIN and command.wait:
        raise InvalidRequest(f'Action "{action}" takes no Wait')
    if (action == OVERRIDE) != (command.override is not None):
        raise InvalidRequest(f'Action "{action}" {"needs an" if action == OVERRIDE else "takes no"} Override')
    if command.override is not None:
        require_valid_override(command.override)
    parse_drain_seconds(command.wait)


class AgentCommandChange(Command[None], tag=130, frozen=True):
    """Change of the commands that wait for their agents. `removed` has IDs."""

    removed: list[str]
    added: StoredCommand | None = None


AGENT_COMMAND_SEND: Final = Method("AgentCommand.Send", SendRequest, CommandResult, write=True)
AGENT_COMMAND_OVERRIDE: Final = Method("AgentCommand.Override", SendRequest, CommandResult, write=True)
"""`AgentCommand.Send` for an override, which older servers would drop from the command."""
AGENT_COMMAND_WAIT: Final = Method("AgentCommand.Wait", NodeSpecificRequest, QueryMeta)
AGENT_COMMAND_TAKE: Final = Method("AgentCommand.Take", TakeRequest, TakenCommands, write=True)
AGENT_COMMAND_REPORT: Final = Method("AgentCommand.Report", ReportRequest, Empty)


AGENT_COMMANDS: Final = Capability(
    "commands",
    commands=(AgentCommandChange,),
    methods=(AGENT_COMMAND_SEND, AGENT_COMMAND_WAIT, AGENT_COMMAND_TAKE, AGENT_COMMAND_REPORT),
    sections=("agent_commands",),
    disposable=True,
)
OVERRIDES: Final = Capability("set", methods=(AGENT_COMMAND_OVERRIDE,), disposable=True)
