"""`members`, `join`, `leave`, `force-leave`: members of the gossip pool."""

import sys
from typing import Any, Final

from discovery.api_client.client import RequestError
from discovery.api_client.members import Member, parse_member
from discovery.base.identifiers import join_host_port
from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import AGENT_FLAGS, PARTITION
from discovery.cli.errors import CommandError, UsageError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, format_table, is_json, print_json, print_result
from discovery.cli.values import compile_pattern

_NO_MEMBERS_EXIT_CODE: Final = 2

_WAN: Final = Flag("wan", FlagType.BOOL, "Use the WAN pool, which contains the servers in all datacenters.")


def _list_members(args: Arguments) -> int:
    status_pattern = compile_pattern("status", args.text("status"))
    params = {"filter": args.text("filter"), "segment": args.text("segment"), "wan": "1" if args.flag("wan") else ""}
    with error_context("Error retrieving members"):
        items = create_client(args).get("/v1/agent/members", params).json() or []
    items = [_add_segment(item) for item in items if status_pattern.search(parse_member(item).status)]
    items.sort(key=lambda item: (item["Tags"]["segment"], item["Name"]))
    members = [parse_member(item) for item in items]
    if is_json(args):
        print_json(items)
    elif members:
        print(format_table(_build_detailed_rows(members) if args.flag("detailed") else _build_rows(members)))
    return 0 if members else _NO_MEMBERS_EXIT_CODE


def _add_segment(item: dict[str, Any]) -> dict[str, Any]:
    """Add the segment as Consul shows it: servers belong to all segments, clients without a segment to the default one."""
    tags = parse_member(item).tags
    segment = "<all>" if tags.get("role") == "consul" else tags.get("segment") or "<default>"
    return {**item, "Tags": {**tags, "segment": segment}}


def _build_rows(members: list[Member]) -> list[list[str]]:
    rows = [["Node", "Address", "Status", "Type", "Build", "Protocol", "DC", "Partition", "Segment"]]
    for member in members:
        tags = member.tags
        columns = [member.build, tags.get("vsn", ""), tags.get("dc", ""), tags.get("ap") or "default", tags["segment"]]
        rows.append([member.name, join_host_port(member.addr, member.port), member.status, member.type, *columns])
    return rows


def _build_detailed_rows(members: list[Member]) -> list[list[str]]:
    rows = [["Node", "Address", "Status", "Tags"]]
    for member in members:
        tags = ",".join(f"{key}={value}" for key, value in sorted(member.tags.items()))
        rows.append([member.name, join_host_port(member.addr, member.port), member.status, tags])
    return rows


def _join(args: Arguments) -> None:
    if not args.positional:
        raise UsageError("At least one address to join must be specified.")
    client = create_client(args)
    joined = []
    for address in args.positional:
        try:
            client.put(f"/v1/agent/join/{address}", params={"wan": "1" if args.flag("wan") else ""})
            joined.append(address)
        except RequestError as error:
            print(f"Error joining address '{address}': {error}", file=sys.stderr)
    if not joined:
        raise CommandError("Failed to join any nodes.")
    print_result(args, f"Successfully joined cluster by contacting {len(joined)} nodes.", {"Joined": joined})


def _leave(args: Arguments) -> None:
    with error_context("Error leaving"):
        create_client(args).put("/v1/agent/leave")
    print_result(args, "Graceful leave complete", {"Left": True})


def _force_leave(args: Arguments) -> None:
    if len(args.positional) != 1:
        raise UsageError("A single node name must be specified to force leave.")
    name = args.positional[0]
    params = {"prune": "1" if args.flag("prune") else "", "wan": "1" if args.flag("wan") else ""}
    with error_context("Error force leaving"):
        create_client(args).put(f"/v1/agent/force-leave/{name}", params=params)
    print_result(args, "", {"Node": name})


MEMBERS: Final = Action(
    "members [options]",
    "Lists the members of the gossip pool",
    _list_members,
    (
        *AGENT_FLAGS,
        PARTITION,
        FORMAT,
        _WAN,
        Flag("detailed", FlagType.BOOL, "Show all tags for each member."),
        Flag("filter", help="Expression in Consul's filter language that the members must match."),
        Flag("status", help="Regular expression to filter members by status.", default=".*"),
        Flag("segment", help="Network segment to list members from.", default="_all", excludes=("wan",), is_dispensable=True),
    ),
    examples=("", "-status=failed"),
)

JOIN: Final = Action(
    "join [options] address ...",
    "Joins a cluster by contacting the given addresses",
    _join,
    (*AGENT_FLAGS, PARTITION, FORMAT, _WAN),
    examples=("10.0.0.1",),
)

LEAVE: Final = Action("leave [options]", "Gracefully leaves the cluster and shuts down", _leave, (*AGENT_FLAGS, FORMAT))

FORCE_LEAVE: Final = Action(
    "force-leave [options] name",
    "Forces a failed member into the left state",
    _force_leave,
    (
        *AGENT_FLAGS,
        PARTITION,
        FORMAT,
        _WAN,
        Flag("prune", FlagType.BOOL, "Remove the member from the member list immediately."),
    ),
    "If the member is still running, it rejoins automatically.",
    examples=("host3",),
)
