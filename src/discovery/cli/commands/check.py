"""`check`: health checks of the agent."""

from typing import Final

from discovery.cli.action import Action, Group
from discovery.cli.client import error_context
from discovery.cli.endpoint import AGENT_FLAGS
from discovery.cli.flags import Arguments
from discovery.cli.other_node import NODE_FLAGS, create_node_client, send_command
from discovery.cli.output import FORMAT, print_result
from discovery.cli.values import require_arguments


def _run(args: Arguments) -> int:
    require_arguments(1, args.positional, "Missing CHECK_ID argument")
    client = create_node_client(args)
    check_id = args.positional[0]
    with error_context(f'Error running check "{check_id}"'):
        if node := args.text("node"):
            result = send_command(client, node, "run-check", CheckID=check_id).json()["Check"]
        else:
            result = client.put(f"/v1/agent/check/run/{check_id}").json()
    text = f"{result['CheckID']}: {result['Status']}"
    if result["Published"] != result["Status"]:
        text += f" (the catalog shows {result['Published']} because of the check's thresholds)"
    print_result(args, f"{text}\n{result['Output']}".rstrip(), result)
    return 2 if result["Status"] == "critical" else 0


CHECK: Final = Group(
    "check",
    "Runs the agent's health checks",
    {
        "run": Action(
            "check run [options] CHECK_ID",
            "Runs a check immediately and shows the result",
            _run,
            (*AGENT_FLAGS, *NODE_FLAGS, FORMAT),
            "The exit code is 2 if the check is critical.",
            examples=("service:web",),
        ),
    },
    examples=("check run service:web",),
)
