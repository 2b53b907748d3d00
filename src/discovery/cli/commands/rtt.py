"""`rtt`: estimated round-trip time between two nodes, based on their network coordinates."""

from typing import Any, Final

import msgspec

from discovery.api_client.client import Client
from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import AGENT_FLAGS
from discovery.cli.errors import CommandError, UsageError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, print_result
from discovery.model.records import Coordinate
from discovery.model.selection.distance import distance


def _show_rtt(args: Arguments) -> None:
    if len(args.positional) not in (1, 2):
        raise UsageError("One or two node names must be specified")
    client = create_client(args)
    wan = args.flag("wan")
    names = args.positional if len(args.positional) == 2 else (args.positional[0], _read_own_name(client, wan=wan))
    if wan and not all(name.rpartition(".")[1] for name in names):
        raise CommandError("Node names must be specified as <node name>.<datacenter> with -wan")
    coordinates = _read_coordinates(client, wan=wan)
    for name in names:
        if name not in coordinates:
            raise CommandError(f'Could not find a coordinate for node "{name}"')
    first, second = (coordinates[name] for name in names)
    milliseconds = distance(first, second) * 1000
    text = f"Estimated {names[0]} <-> {names[1]} rtt: {milliseconds:.3f} ms (using {'WAN' if wan else 'LAN'} coordinates)"
    print_result(args, text, {"Nodes": list(names), "Milliseconds": round(milliseconds, 3), "WAN": wan})


def _read_own_name(client: Client, *, wan: bool) -> str:
    with error_context("Unable to look up agent info"):
        config = client.describe_agent()["Config"]
    return f"{config['NodeName']}.{config['Datacenter']}" if wan else str(config["NodeName"])


def _read_coordinates(client: Client, *, wan: bool) -> dict[str, Coordinate]:
    """Return the coordinates by node name. In the WAN pool, the name ends with the datacenter."""
    with error_context("Error getting coordinates"):
        if not wan:
            entries: list[dict[str, Any]] = client.get("/v1/coordinate/nodes").json() or []
            return {entry["Node"]: _decode_coordinate(entry) for entry in entries}
        areas: list[dict[str, Any]] = client.get("/v1/coordinate/datacenters").json() or []
    return {
        f"{entry['Node']}.{area['Datacenter']}": _decode_coordinate(entry)
        for area in areas
        for entry in area["Coordinates"] or ()
    }


def _decode_coordinate(entry: dict[str, Any]) -> Coordinate:
    return msgspec.convert(entry["Coord"], Coordinate)


RTT: Final = Action(
    "rtt [options] node1 [node2]",
    "Estimates the network round-trip time between two nodes",
    _show_rtt,
    (
        *AGENT_FLAGS,
        FORMAT,
        Flag("wan", FlagType.BOOL, "Use the WAN pool. Its nodes are servers, named <node name>.<datacenter>."),
    ),
    "node2 defaults to the agent's node.",
    examples=("host1 host2",),
)
