"""`query`: prepared queries."""

import shlex
from typing import Any, Final, NamedTuple

from discovery.api_client.client import Client, RequestError, StatusError
from discovery.api_client.replies import decode_reply
from discovery.base.error_kinds import UNAVAILABLE_KINDS, ErrorKind
from discovery.base.error_texts import reports_unknown_field
from discovery.base.identifiers import fold
from discovery.base.structs import replace
from discovery.cli.action import Action, Group
from discovery.cli.client import create_client, error_context
from discovery.cli.empty_results import explain_filtering
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType, program_name
from discovery.cli.output import FORMAT, format_lines, print_result
from discovery.cli.values import require_arguments
from discovery.model.records import CheckServiceNode, PreparedQuery, QueryService, QuerySplit
from discovery.model.rpc.requests import PreparedQueryExplainResponse
from discovery.model.selection.exclusive import is_exclusive
from discovery.model.selection.instances import split_by_health
from discovery.model.selection.prepared_queries import build_policy, filter_matching, select_for_query
from discovery.model.selection.splits import assign_parts, find_split_problem, format_split, format_splits

_TARGET_FLAGS: Final = frozenset(flag.name for flag in SERVER_FLAGS) - {"token", "stale"}
"""Flags that the undo command repeats, so that it goes to the same cluster."""


class _Instances(NamedTuple):
    """Instances that a query accepts before it splits them."""

    registered: list[CheckServiceNode]
    healthy: list[CheckServiceNode]


def _split(args: Arguments) -> None:
    if len(args.positional) < 2 - args.flag("reset") or not args.positional[0]:
        raise CommandError("Missing arguments: the name of a query and its parts, such as: shop blue=90 green=10")
    name, *texts = args.positional
    if args.flag("reset"):
        require_arguments(1, args.positional)
    splits = list(map(_parse_split, texts))
    if splits and (problem := find_split_problem(splits)):
        raise CommandError(f"Invalid split: {problem}.")
    client = create_client(args)._replace(stale=False, empty_results=None)
    query, body = _read_query(client, name)
    is_stored = _is_stored(query, name)
    if not (is_stored or splits):
        raise CommandError(f'There is no prepared query "{name}".')
    if query.token == "<hidden>":
        raise CommandError(f'The query "{name}" has its own token. To keep it, this command needs a token with acl:write.')
    wanted = query.service
    # A query that has selected one release by its tag would leave the other parts empty.
    named = {tag.lstrip("!").lower() for each in splits for tag in each.tags or ()}
    moved = [tag for tag in wanted.tags or () if tag.lstrip("!").lower() in named]
    tags = [tag for tag in wanted.tags or () if tag not in moved]
    found, hint = _read_instances(client, wanted, tags) if not args.flag("force") else (_Instances([], []), "")
    if not args.flag("force") and (empty := _list_empty(found, splits)):
        if _list_empty(found, empty) != empty:
            hint += " An instance that matches several parts counts only for the smallest."
        raise CommandError(
            f'Nothing was changed, because "{wanted.service}" has no healthy instance for {format_splits(empty)}. {hint} '
            "Correct the tags, wait for the instances, or pass -force."
        )
    body["Service"] |= {"Tags": tags, "Splits": [{"Tags": each.tags, "Weight": each.weight} for each in splits]}
    with error_context(f'Error writing the query "{name}"'):
        _write_query(client, body if is_stored else body | {"ID": "", "Name": name, "Template": None})
    undo = _format_undo(args, name, _list_previous(wanted, moved) if is_stored else None, found)
    total = sum(each.weight for each in splits)
    shares = ", ".join(f"{','.join(each.tags or ())} {100 * each.weight / total:.3g}%" for each in splits)
    lines = [f'{"Updated" if is_stored else "Created"} query "{name}": {shares or "no split"}', f"To undo this, run: {undo}"]
    print_result(args, format_lines(lines), {"Name": name, "Splits": body["Service"]["Splits"], "Undo": undo})


def _parse_split(text: str) -> QuerySplit:
    tags, _, weight = text.rpartition("=")
    weight = weight.removesuffix("%")
    if not (tags and weight.isascii() and weight.isdecimal() and len(weight) < 10):
        raise CommandError(f'Invalid part "{text}": expected a tag and a whole number, such as blue=90')
    return QuerySplit(tags.split(","), int(weight))


def _read_query(client: Client, name: str) -> tuple[PreparedQuery, dict[str, Any]]:
    """Return the query or rendered template that serves a name, as a record and as JSON. Without one, return a new query."""
    with error_context(f'Error reading the query "{name}"'):
        try:
            response = client.get(f"/v1/query/{name}/explain", {"consistent": True})
        except StatusError as error:
            if error.kind is not ErrorKind.QUERY_NOT_FOUND:
                raise
            return PreparedQuery(service=QueryService(service=name)), {"Service": {"Service": name}}
        return decode_reply(response, PreparedQueryExplainResponse).query, response.json()["Query"]


def _write_query(client: Client, body: dict[str, Any]) -> None:
    """Update a query, or create it if it has no ID. Raises `RequestError`."""
    try:
        if body["ID"]:
            client.put(f"/v1/query/{body['ID']}", body)
        else:
            client.post("/v1/query", body)
    except StatusError as error:
        if error.kind in UNAVAILABLE_KINDS or reports_unknown_field(error.text, "Splits"):
            raise RequestError(error.problem, "This agent or a server is too old for splits. Upgrade it.") from None
        raise


def _is_stored(query: PreparedQuery, name: str) -> bool:
    """Return whether `name` has a query of its own. Raise `CommandError` if it is the name of a template."""
    if query.template.type and fold(query.name) == fold(name):
        raise CommandError(f'"{name}" is a template for several names. Change it with the HTTP API.')
    return bool(query.id) and not query.template.type


def _read_instances(client: Client, wanted: QueryService, kept_tags: list[str]) -> tuple[_Instances, str]:
    """Return the instances that a query accepts once it has only `kept_tags`, and a sentence that says what there is."""
    path = f"/v1/health/{'connect' if wanted.connect else 'service'}/{wanted.service}"
    with error_context(f'Error reading the instances of "{wanted.service}"'):
        response = client.get(path, {"consistent": True, "peer": wanted.peer})
        instances = decode_reply(response, list[CheckServiceNode])
    selected = select_for_query(instances, replace(wanted, tags=None)).instances
    healthy = split_by_health(selected, build_policy(wanted))[0]
    kept = replace(wanted, tags=kept_tags)
    found = _Instances(filter_matching(instances, kept), filter_matching(healthy, kept))
    if "x-consul-results-filtered-by-acls" in response.headers:
        return found, explain_filtering(client.endpoint.token_source or "")
    if is_exclusive(instances):
        return found, "The name is exclusive, so only its holder counts."
    tags = ", ".join(sorted({tag for each in healthy for tag in each.service.tags})[:20])
    required = (
        f" The query also requires each of its Tags that the split does not name: {', '.join(wanted.tags)}."
        if wanted.tags
        else ""
    )
    return found, f"Tags of its healthy instances: {tags or 'none'}.{required}"


def _list_empty(found: _Instances, splits: list[QuerySplit]) -> list[QuerySplit]:
    """Return the splits that have a weight, but no healthy instance."""
    parts = assign_parts(found.healthy, splits, found.registered)
    return [each.split for each in parts if each.split.weight and not each.instances]


def _list_previous(wanted: QueryService, moved: list[str]) -> list[QuerySplit]:
    """Return the splits that select what a query has selected, once the `moved` tags are no longer in its `Tags`."""
    splits = wanted.splits or ([QuerySplit([], 100)] if moved else [])
    return [QuerySplit(moved + (each.tags or []), each.weight) for each in splits]


def _format_undo(args: Arguments, name: str, previous: list[QuerySplit] | None, found: _Instances) -> str:
    """Return the command that restores the `previous` splits, or deletes the query if that is None."""
    flags = [f"-{flag}={value}" for flag, value in args.raw_flags if flag in _TARGET_FLAGS]
    if previous is None:
        return shlex.join([program_name(), "query", "delete", *flags, name])
    if not previous:
        flags.append("-reset")
    elif _list_empty(found, previous):
        flags.append("-force")
    words = [name, *map(format_split, previous)]
    if any(each.startswith("-") for each in words):
        flags.append("--")
    return shlex.join([program_name(), "query", "split", *flags, *words])


def _delete(args: Arguments) -> None:
    require_arguments(1, args.positional, "Missing NAME argument: the name or ID of a prepared query")
    name = args.positional[0]
    client = create_client(args)._replace(stale=False)
    query, _ = _read_query(client, name)
    if not _is_stored(query, name):
        raise CommandError(f'There is no prepared query "{name}".')
    with error_context(f'Error deleting the query "{name}"'):
        client.delete(f"/v1/query/{query.id}")
    print_result(args, f'Deleted query "{name}"', {"ID": query.id})


QUERY: Final = Group(
    "query",
    "Splits the lookups of a prepared query between releases",
    {
        "split": Action(
            "query split [options] NAME [TAG=WEIGHT...]",
            "Gives each tag a share of the lookups of NAME.query.consul",
            _split,
            (
                *SERVER_FLAGS,
                FORMAT,
                Flag("force", FlagType.BOOL, "Accept a part that has a weight, but no healthy instance in this datacenter."),
                Flag("reset", FlagType.BOOL, "Remove the split, so that the query returns all its instances."),
            ),
            "Weights are relative. TAG can list several tags with commas, and `!TAG` selects the instances without it. "
            "If there is no such query, the command creates one for the service NAME. It prints the command that undoes it.",
            examples=("shop blue=90 green=10", "shop green=100", "api '!canary=99' canary=1"),
            mixes_flags=True,
        ),
        "delete": Action(
            "query delete [options] NAME",
            "Deletes a prepared query",
            _delete,
            (*SERVER_FLAGS, FORMAT),
            examples=("shop",),
            mixes_flags=True,
        ),
    },
    examples=("query split shop blue=90 green=10",),
)
