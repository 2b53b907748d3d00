"""Cases of this feature for the tests of the whole program (`tests/features/cases.py`)."""

from typing import Final

from discovery.features.agent_commands.schema import (
    AGENT_COMMAND_OVERRIDE,
    AGENT_COMMAND_REPORT,
    AGENT_COMMAND_SEND,
    AGENT_COMMAND_TAKE,
    AgentCommand,
    ReportRequest,
    SendRequest,
    TakeRequest,
)
from tests.features.cases import Case

ACCESS_CASES: Final = (
    Case(AGENT_COMMAND_SEND, SendRequest(node="n1"), ("node:write:n1",)),
    Case(AGENT_COMMAND_SEND, SendRequest(node="n1", command=AgentCommand(service_id="w")), ("service:write:web",)),
    Case(AGENT_COMMAND_SEND, SendRequest(node="n1", command=AgentCommand(check_id="c")), ("service:write:web",)),
    Case(AGENT_COMMAND_OVERRIDE, SendRequest(node="n1", command=AgentCommand(service_id="w")), ("service:write:web",)),
    Case(AGENT_COMMAND_TAKE, TakeRequest(node="n1"), ("node:write:n1",)),
    Case(AGENT_COMMAND_REPORT, ReportRequest(node="n1"), ("node:write:n1",)),
)
COMMAND_TAGS: Final = (("AgentCommandChange", 130),)
