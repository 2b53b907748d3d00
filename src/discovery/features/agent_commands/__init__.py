"""Commands for the agent of another node."""

from typing import Final

from discovery.model.feature import Feature

from . import schema

FEATURE: Final = Feature(
    package=__name__,
    paths=("/v1/agent-command/",),
    is_enabled=lambda _: True,
    commands=(schema.AgentCommandChange,),
    methods=(
        schema.AGENT_COMMAND_SEND,
        schema.AGENT_COMMAND_OVERRIDE,
        schema.AGENT_COMMAND_WAIT,
        schema.AGENT_COMMAND_TAKE,
        schema.AGENT_COMMAND_REPORT,
    ),
    sections={130: ("agent_commands", schema.StoredCommand)},
    capabilities=(schema.AGENT_COMMANDS, schema.OVERRIDES),
)
