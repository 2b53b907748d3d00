"""`catalog`: datacenters, nodes and services that are registered with the servers."""

import sys
from typing import Final, TypedDict

from discovery.api_client.client import Client
from discovery.cli.action import Action, Group
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, format_lines, format_pairs, format_table, is_json, print_json, print_result

_NODE_META: Final = Flag("node-meta", FlagType.PAIRS, "Metadata that the nodes must have. May be repeated; all must match.")
_SHORT_ID: Final = 8
_TAG_GAP: Final = " " * 6


def _format_node_meta(args: Arguments) -> list[str]:
    return [f"{key}:{value}" for key, value in args.pairs("node-meta").items()]


def _list_datacenters(args: Arguments) -> None:
    with error_context("Error listing datacenters"):
        names: list[str] = create_client(args).get("/v1/catalog/datacenters").json()
    print_result(args, format_lines(names), names)


# --- Nodes ----------------------------------------------------------------------------------------------------------


class _Node(TypedDict, total=False):
    """Node or instance in a response. Decoding it into a record would import msgspec, which slows down the command."""

    Node: str
    ID: str
    Address: str
    Datacenter: str
    TaggedAddresses: dict[str, str] | None
    Meta: dict[str, str] | None
    NodeMeta: dict[str, str] | None


def _list_nodes(args: Arguments) -> None:
    service = args.text("service")
    path = f"/v1/catalog/service/{service}" if service else "/v1/catalog/nodes"
    params = {"near": args.text("near"), "filter": args.text("filter"), "node-meta": _format_node_meta(args)}
    with error_context("Error listing nodes"):
        # Scripts find the machines of a service in this way, so it counts as a lookup.
        nodes: list[_Node] = create_client(args)._replace(purpose="").get(path, params).json() or []
    if is_json(args):
        print_json(nodes)
    elif nodes:
        print(format_table(_build_detailed_rows(nodes) if args.flag("detailed") else _build_rows(nodes)))
    else:
        print("No nodes match the given query - try expanding your search.", file=sys.stderr)


def _build_rows(nodes: list[_Node]) -> list[list[str]]:
    rows = [[node["Node"], node["ID"][:_SHORT_ID], node["Address"], node["Datacenter"]] for node in nodes]
    return [["Node", "ID", "Address", "DC"], *rows]


def _build_detailed_rows(nodes: list[_Node]) -> list[list[str]]:
    rows = [["Node", "ID", "Address", "DC", "TaggedAddresses", "Meta"]]
    for node in nodes:
        meta = node["NodeMeta"] if "NodeMeta" in node else node["Meta"]
        columns = [format_pairs(node["TaggedAddresses"]), format_pairs(meta)]
        rows.append([node["Node"], node["ID"], node["Address"], node["Datacenter"], *columns])
    return rows


# --- Services -------------------------------------------------------------------------------------------------------


def _list_services(args: Arguments) -> None:
    with error_context("Error listing services"):
        found = _read_tags_by_service(args, create_client(args))
    tags_by_name = {name: sorted(tags) for name, tags in sorted(found.items())}
    if is_json(args):
        print_json(tags_by_name)
    elif not tags_by_name:
        print("No services match the given query - try expanding your search.", file=sys.stderr)
    elif args.flag("tags"):
        width = max(map(len, tags_by_name))
        lines = [f"{name.ljust(width)}{_TAG_GAP}{','.join(tags)}" for name, tags in tags_by_name.items()]
        print(format_lines(lines).rstrip())
    else:
        print(format_lines(tags_by_name))


def _read_tags_by_service(args: Arguments, client: Client) -> dict[str, set[str]]:
    if not args.text("node"):
        tags_by_service: dict[str, list[str]] = client.get("/v1/catalog/services", {"node-meta": _format_node_meta(args)}).json()
        return {name: set(tags) for name, tags in tags_by_service.items()}
    found: dict[str, set[str]] = {}
    node = client.get(f"/v1/catalog/node/{args.text('node')}", {"node-meta": _format_node_meta(args)}).json()
    for service in ((node or {}).get("Services") or {}).values():
        found.setdefault(service["Service"], set()).update(service["Tags"] or ())
    return found


CATALOG: Final = Group(
    "catalog",
    "Lists datacenters, nodes and services in the catalog. For one agent's services, see `services`",
    {
        "datacenters": Action(
            "catalog datacenters [options]", "Lists datacenters, nearest first", _list_datacenters, (*SERVER_FLAGS, FORMAT)
        ),
        "nodes": Action(
            "catalog nodes [options]",
            "Lists the nodes in a datacenter",
            _list_nodes,
            (
                *SERVER_FLAGS,
                FORMAT,
                _NODE_META,
                Flag("detailed", FlagType.BOOL, "Show full IDs, tagged addresses and metadata."),
                Flag("filter", help="Filter expression that the nodes must match."),
                Flag("near", help="Sort the results by round-trip time from this node. Use `_agent` for the agent's own node."),
                Flag("service", help="List only nodes that provide this service, with one row per instance.", metavar="name"),
            ),
            examples=("", "-service=web"),
        ),
        "services": Action(
            "catalog services [options]",
            "Lists the services in a datacenter",
            _list_services,
            (
                *SERVER_FLAGS,
                FORMAT,
                _NODE_META._replace(excludes=("node",), is_dispensable=True),
                Flag("node", help="List only the services on this node.", metavar="id or name"),
                Flag("tags", FlagType.BOOL, "Show each service's tags."),
            ),
            examples=("-tags", "-node=host1"),
        ),
    },
    examples=("catalog datacenters", "catalog nodes -service=web", "catalog services -tags"),
)
