"""The flag `-node`, with which the agent that receives a command passes it on to the agent of another node."""

from typing import Any, Final

from discovery.api_client.client import Client, Response

from .client import create_client, error_context
from .errors import CommandError
from .flags import Arguments, Flag

NODE_FLAGS: Final = (
    Flag("node", help="Node to run the command on. Default: the agent that receives the request.", refuses_empty=True),
    Flag("datacenter", help="Datacenter that -node is in. Default: the agent's datacenter."),
)


def create_node_client(args: Arguments) -> Client:
    """Return the client for a command with `NODE_FLAGS`. Raises `CommandError`."""
    if args.text("datacenter") and not args.text("node"):
        raise CommandError("-datacenter may only be provided with -node")
    return create_client(args)


def send_command(client: Client, node: str, action: str, **fields: object) -> Response:
    """Let the agent of a node execute a command. Raises `RequestError`."""
    return client.put(f"/v1/agent-command/{node}", {"Action": action, **fields})


def read_node(client: Client, node: str) -> Any:
    """Return a node of the catalog with its services and checks. Raises `CommandError`."""
    with error_context(f'Error reading node "{node}"'):
        response = client.get(f"/v1/internal/ui/node/{node}", accept=(200, 404))
        if response.status == 404:
            raise CommandError(f'Node "{node}" does not exist, or the token does not have node:read for it')
        return response.json()
