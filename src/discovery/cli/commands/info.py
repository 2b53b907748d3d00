"""`info` and `reload`: runtime information and configuration of the agent."""

from typing import Final

from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import AGENT_FLAGS
from discovery.cli.flags import Arguments
from discovery.cli.output import FORMAT, print_result


def _show_info(args: Arguments) -> None:
    with error_context("Error querying agent"):
        sections = create_client(args).describe_agent()["Stats"]
    lines = []
    for name, section in sorted(sections.items()):
        lines += [f"{name}:", *(f"\t{key} = {value}" for key, value in sorted(section.items()))]
    print_result(args, "\n".join(lines), sections)


def _reload(args: Arguments) -> None:
    with error_context("Error reloading"):
        create_client(args).put("/v1/agent/reload")
    print_result(args, "Configuration reload triggered", {"Reloaded": True})


INFO: Final = Action("info [options]", "Shows runtime information about the agent", _show_info, (*AGENT_FLAGS, FORMAT))

RELOAD: Final = Action("reload [options]", "Reloads the agent's configuration", _reload, (*AGENT_FLAGS, FORMAT))
