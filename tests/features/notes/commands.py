"""`note`: shows or sets the note of a node."""

from typing import Final

from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError, UsageError
from discovery.cli.flags import Arguments
from discovery.cli.output import FORMAT, print_result


def _run(args: Arguments) -> None:
    if len(args.positional) not in (1, 2):
        raise UsageError(f"Expected a node and at most one text, got {len(args.positional)} arguments")
    node, *text = args.positional
    client, path = create_client(args), f"/v1/notes/{node}"
    if text:
        with error_context("Error writing the note"):
            client.put(path, text[0].encode(errors="surrogateescape"))
        print_result(args, f"Note of {node} saved", {"Node": node})
        return
    with error_context("Error reading the note"):
        response = client.get(path, accept=(200, 404))
        if response.status == 404:
            raise CommandError(f"Node {node} has no note")
        note = response.json()
    print_result(args, note["Text"], note)


NOTE: Final = Action(
    "note [options] NODE [TEXT]",
    "Shows or sets the note of a node",
    _run,
    (*SERVER_FLAGS, FORMAT),
    "With a text, it replaces the note.",
    examples=("host1", "host1 'New disk'"),
)
