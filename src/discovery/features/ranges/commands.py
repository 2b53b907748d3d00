"""The `range` command, which manages ranged prefixes and the replicas of their ranges."""

import sys
import time
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from discovery.api_client.client import Client, RequestError, StatusError
from discovery.cli.action import Action, Group
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, escape_unprintable, format_table, is_json, print_result
from discovery.cli.terminal import Progress
from discovery.cli.values import require_arguments
from discovery.syntax.byte_sizes import format_size, parse_size

from .schema.control import DELETING, READY, PrefixStatus, RangeList, RangeStatus, RecoveryPlan

_PATH: Final = "/v1/operator/range"
_POLL_SECONDS: Final = 0.25
_OUTAGE_SECONDS: Final = 60.0
"""How long a waiting command tolerates failed requests, for example during an election."""
_CONFIRMATION: Final = "yes"
_UNKNOWN: Final = "unknown"
_ROLLBACK_NOTICE: Final = (
    "This is the cluster's first range. The servers can no longer be rolled back to a release without ranges, not even "
    'after "range delete". A rollback requires a backup from before this command (docs/operations/upgrade.md).'
)
_NUMBERS: Final = {"replicas": "Replicas", "depth": "Depth"}
_SIZES: Final = {"max-size": "MaxSize", "split-size": "SplitSize"}
"""API field of each prefix setting, by CLI flag."""


def _read_list(client: Client) -> RangeList:
    try:
        return msgspec.json.decode(client.get(f"{_PATH}/list").body, type=RangeList)
    except msgspec.DecodeError as error:
        raise RequestError(f"unexpected response: {error}") from None


def _find_prefix(status: RangeList, prefix: str) -> PrefixStatus | None:
    return next((each for each in status.prefixes if each.prefix == prefix), None)


def _wait(args: Arguments, activity: str, describe_rest: Callable[[], str]) -> bool:
    """Poll `describe_rest` and show its result as progress, until it is empty. With `-detach`, return False immediately."""
    if args.flag("detach"):
        return False
    with Progress(activity) as progress, error_context("Error waiting for the servers, which continue without this command"):
        answered_at = time.monotonic()
        while True:
            try:
                if not (rest := describe_rest()):
                    return True
                answered_at = time.monotonic()
            except RequestError as error:
                is_final = isinstance(error, StatusError) and error.status in (400, 403, 404)
                if is_final or time.monotonic() - answered_at > _OUTAGE_SECONDS:
                    raise
                rest = str(error)
            progress.activity = escape_unprintable(f"{activity}: {rest}")
            time.sleep(_POLL_SECONDS)


# --- Prefixes ---


def _read_prefix(args: Arguments) -> str:
    require_arguments(1, args.positional, "Missing PREFIX argument")
    return args.positional[0]


def _read_settings(args: Arguments) -> dict[str, int]:
    settings = {field: args.number(flag) for flag, field in _NUMBERS.items() if flag in args.explicit}
    for flag, field in _SIZES.items():
        if flag in args.explicit:
            text = args.text(flag)
            try:
                settings[field] = 0 if text == "0" else parse_size(text)
            except ValueError as error:
                raise CommandError(f'Invalid -{flag} "{text}": {error}') from None
    return settings


def _describe_ranges(status: RangeList, prefix: str) -> str:
    ranges = [each for each in status.ranges if each.prefix == prefix]
    texts = (f"range {each.id}: {each.state}" + ("" if each.keys is None else f", {each.keys:,} keys") for each in ranges)
    return "; ".join(texts) or "waiting for the leader"


def _create(args: Arguments) -> None:
    prefix = _read_prefix(args)
    client = create_client(args)

    def describe_rest() -> str:
        status = _read_list(client)
        if not (found := _find_prefix(status, prefix)):
            raise CommandError(f'Error creating range: "{prefix}" was deleted in the meantime. Its keys are in the main group.')
        return "" if found.state == READY else _describe_ranges(status, prefix)

    with error_context("Error creating range"):
        settings = _read_settings(args)
        is_first = not _read_list(client).prevents_rollback
        client.post(f"{_PATH}/prefix/{prefix}", settings)
    if is_first:
        print(_ROLLBACK_NOTICE, file=sys.stderr, flush=True)
    is_done = _wait(args, "Moving keys into the range", describe_rest)
    text = f'The keys under "{prefix}" {"are in" if is_done else "are moving into"} a range'
    print_result(args, text, {"Prefix": prefix, "Done": is_done})


def _update(args: Arguments) -> None:
    prefix = _read_prefix(args)
    if not (settings := _read_settings(args)):
        raise CommandError("Nothing to update: pass -replicas, -max-size or -split-size")
    with error_context("Error updating range"):
        create_client(args).put(f"{_PATH}/prefix/{prefix}", settings)
    print_result(args, f'Updated the settings of "{prefix}"', {"Prefix": prefix} | settings)


def _delete(args: Arguments) -> None:
    prefix = _read_prefix(args)
    client = create_client(args)

    def describe_rest() -> str:
        status = _read_list(client)
        found = _find_prefix(status, prefix)
        # Any other state means that the prefix was deleted and then created again.
        return _describe_ranges(status, prefix) if found and found.state == DELETING else ""

    with error_context("Error deleting range"):
        client.delete(f"{_PATH}/prefix/{prefix}")
    is_done = _wait(args, "Moving keys into the main group", describe_rest)
    text = f'The keys under "{prefix}" {"are in" if is_done else "are moving into"} the main group'
    print_result(args, text, {"Prefix": prefix, "Done": is_done})


def _split(args: Arguments) -> None:
    require_arguments(1, args.positional, "Missing KEY argument")
    key = args.positional[0]
    client = create_client(args)

    def describe_rest() -> str:
        status = _read_list(client)
        if not (prefix := next((each.prefix for each in status.prefixes if key.startswith(each.prefix)), "")):
            raise CommandError(f'Error splitting range: the ranged prefix of "{key}" was deleted in the meantime')
        is_split = any(each.end == key for each in status.ranges if each.prefix == prefix)
        return "" if is_split else _describe_ranges(status, prefix)

    with error_context("Error splitting range"):
        (client.delete if args.flag("cancel") else client.put)(f"{_PATH}/split/{key}")
    if args.flag("cancel"):
        print_result(args, f'The ranges at "{key}" may merge again', {"Key": key, "Done": True})
        return
    is_done = _wait(args, "Moving keys into a new range", describe_rest)
    print_result(args, f'A range {"starts" if is_done else "will start"} at "{key}"', {"Key": key, "Done": is_done})


# --- List ---


def _list(args: Arguments) -> None:
    with error_context("Error listing ranges"):
        status = _read_list(create_client(args))
    print_result(args, _format_list(status), msgspec.to_builtins(status))


def _format_list(status: RangeList) -> str:
    header = ["ID", "Start", "End", "Keys", "Size", "Limit", "Writes/s", "Leader", "Replicas", "State"]
    rows = [_format_range(each, _find_prefix(status, each.prefix)) for each in status.ranges]
    lines = [format_table([header, *rows])] if rows else []
    placed = {each.prefix for each in status.ranges}
    notes = [f'"{each.prefix}" has no range yet' for each in status.prefixes if each.prefix not in placed]
    notes += [f"Drained servers: {', '.join(status.draining)}"] if status.draining else []
    return "\n".join([*lines, *map(escape_unprintable, notes)]) or "No ranges: all keys are in the main group"


def _format_range(row: RangeStatus, prefix: PrefixStatus | None) -> list[str]:
    return [
        str(row.id),
        row.start,
        row.end or "(end)",
        _UNKNOWN if row.keys is None else str(row.keys),
        _UNKNOWN if row.size is None else format_size(row.size),
        format_size(prefix.max_size) if prefix and prefix.max_size else "-",
        _UNKNOWN if row.write_rate is None else f"{row.write_rate:.0f}",
        row.leader or "-",
        " ".join(f"{each.server}({each.zone})" if each.zone else each.server for each in row.replicas),
        row.state,
    ]


# --- Replicas ---


def _drain(args: Arguments) -> None:
    require_arguments(1, args.positional, "Missing SERVER argument")
    client = create_client(args)
    path = f"{_PATH}/drain/{args.positional[0]}"
    with error_context("Error draining server"):
        server = (client.delete if args.flag("cancel") else client.put)(path).json()["Server"]
    if args.flag("cancel"):
        print_result(args, f"{server} may hold replicas again", {"Server": server, "Done": True})
        return

    def describe_rest() -> str:
        # Check first, because the next PUT would restart a cancelled drain.
        if server not in _read_list(client).draining:
            raise CommandError(f"Error draining server: the drain of {server} was cancelled")
        reply = client.put(path).json()
        return f"ranges {', '.join(map(str, reply['Remaining']))} {reply['Obstacle']}".strip() if reply["Remaining"] else ""

    is_done = _wait(args, f"Moving replicas away from {server}", describe_rest)
    text = f"{server} holds no replicas" if is_done else f"The replicas are moving away from {server}"
    print_result(args, text, {"Server": server, "Done": is_done})


# --- Recovery ---


def _recover(args: Arguments) -> None:
    if "id" not in args.explicit and not args.flag("all"):
        raise CommandError('Missing -id or -all: pass the ID of a range from "range list", or recover all without a quorum')
    client = create_client(args)
    with error_context("Error recovering range"):
        rows = _select_ranges(args, client)
        # With -id, let the servers decide whether the range can be recovered: their reports are newer than this list.
        hopeless = [row for row in rows if row.recovery and not row.recovery.survivor and args.flag("all")]
        ids = [row.id for row in rows if row not in hopeless]
        if rows and not is_json(args):
            print(_format_plan(rows), flush=True)
        server = ""
        if ids and not args.flag("dry-run"):
            _confirm(args)
            server = client.post(f"{_PATH}/recover/{','.join(map(str, ids))}").json()["Server"]

    def describe_rest() -> str:
        waiting = [row for row in _read_list(client).ranges if row.id in ids and not row.leader]
        return f"{len(waiting)} of {len(ids)} have no leader yet, such as range {waiting[0].id}" if waiting else ""

    is_done = not args.flag("dry-run") and _wait(args, "Recovering ranges", describe_rest)
    text = "Nothing was changed" if rows else "No range needs recovery"
    if server:
        subject = f"Range {ids[0]} continues from its replica" if len(ids) == 1 else f"{len(ids)} ranges continue from replicas"
        text = escape_unprintable(f"{subject} on {server}")
    selection = {} if args.flag("all") else {"ID": ids[0]}
    print_result(args, text, {**selection, "Server": server, "Ranges": msgspec.to_builtins(rows), "Done": is_done})
    if hopeless:
        raise CommandError(
            f"These ranges have no surviving replica, and stay unavailable: {', '.join(str(row.id) for row in hopeless)}. "
            "Start one of their servers, and repeat this command. If their replicas are corrupt, stop the servers and see "
            '"discovery operator recover -help", which may lose writes. Otherwise restore a backup, which loses all changes of '
            "the cluster since then."
        )


def _select_ranges(args: Arguments, client: Client) -> list[RangeStatus]:
    """Return the range selected by `-id`, or all ranges without quorum. First wait for replicas that are still starting."""
    with Progress("Checking the ranges") as progress:
        while True:
            ranges = _read_list(client).ranges
            rows = [row for row in ranges if (row.recovery if args.flag("all") else row.id == args.number("id"))]
            if not (starting := sorted({name for row in rows if row.recovery for name in row.recovery.starting})):
                break
            progress.activity = escape_unprintable(f"Waiting for the replicas on {', '.join(starting)} to start")
            time.sleep(_POLL_SECONDS)
    if not (rows or args.flag("all")):
        raise CommandError(f'Error recovering range: there is no range {args.number("id")}. "range list" shows the IDs.')
    return rows


def _format_plan(rows: Sequence[RangeStatus]) -> str:
    table = [["ID", "Start", "End", "State", "Continues on", "Lost replicas"]]
    for row in rows:
        plan = row.recovery or RecoveryPlan()
        cells = [str(row.id), row.start, row.end or "(end)", row.state, plan.survivor or "-", " ".join(plan.lost) or "-"]
        table.append(cells)
    return (
        f"{format_table(table)}\n\n"
        "Each range is recovered from the surviving replica with the newest log. You may lose:\n"
        "- Acknowledged writes, deletions and locks that only the lost replicas have stored.\n"
        "- Keys that moved into the range after the survivor had failed. The server logs their span in that case.\n"
        "Do not start a lost server with its old range directories: it could serve stale data."
    )


def _confirm(args: Arguments) -> None:
    if args.flag(_CONFIRMATION):
        return
    if is_json(args):
        raise CommandError("Error recovering range: -format=json cannot prompt for confirmation, so -yes is required")
    print(f'Type "{_CONFIRMATION}" if the lost replicas will never return: ', end="", flush=True)
    if sys.stdin.readline().strip() != _CONFIRMATION:
        raise CommandError("Nothing was changed")


_FLAGS: Final = (*(flag for flag in SERVER_FLAGS if flag.name != "stale"), FORMAT)
_DETACH: Final = Flag("detach", FlagType.BOOL, "Return immediately while the servers continue in the background.")
_REPLICAS: Final = Flag(
    "replicas", FlagType.UINT, "Number of servers that store the keys. Three tolerate one failure, and five tolerate two."
)
_MAX_SIZE: Final = Flag(
    "max-size",
    help="Maximum total size of keys and values, such as 8GiB. Above this size, writes that add data fail. 0 means no limit.",
    metavar="size",
)
_SPLIT_SIZE: Final = Flag("split-size", help="Size above which a range is split. The default is 64MiB.", metavar="size")
_DEPTH: Final = Flag(
    "depth",
    FlagType.UINT,
    "Number of path segments after the prefix that identify a key group. With 0, the range is never split.",
)

RANGE: Final = Group(
    "range",
    "Moves KV prefixes into their own Raft groups",
    {
        "create": Action(
            "range create [options] PREFIX",
            "Moves the keys under a prefix into a range",
            _create,
            (*_FLAGS, _REPLICAS, _MAX_SIZE, _DEPTH, _SPLIT_SIZE, _DETACH),
            "PREFIX must end with a slash. The keys stay available during the move. Afterwards, a transaction cannot span key "
            "groups. Without -replicas, the range tolerates as many server failures as the main group. Once you have created "
            "a range, you cannot roll back to a release without ranges.",
            examples=("-max-size=8GiB vault/",),
        ),
        "list": Action("range list [options]", "Lists the ranges with their replicas and status", _list, _FLAGS),
        "update": Action(
            "range update [options] PREFIX",
            "Updates a ranged prefix's settings",
            _update,
            (*_FLAGS, _REPLICAS, _MAX_SIZE, _SPLIT_SIZE),
            examples=("-replicas=5 vault/",),
        ),
        "delete": Action(
            "range delete [options] PREFIX",
            "Moves the keys under a ranged prefix back into the main group",
            _delete,
            (*_FLAGS, _DETACH),
            "No keys are deleted. Every server needs enough memory to hold them.",
            examples=("vault/",),
        ),
        "split": Action(
            "range split [options] KEY",
            "Splits a range at a key group, for example to spread its writes",
            _split,
            (
                *_FLAGS,
                _DETACH,
                Flag("cancel", FlagType.BOOL, "Allow the ranges to be merged at this key again.", excludes=("detach",)),
            ),
            "KEY is the name of a key group, such as tenants/big/ under a prefix with -depth=1. The resulting ranges are not "
            "merged automatically.",
            examples=("app/m",),
        ),
        "drain": Action(
            "range drain [options] SERVER",
            "Moves all replicas off a server",
            _drain,
            (*_FLAGS, _DETACH, Flag("cancel", FlagType.BOOL, "Allow replicas on the server again.", excludes=("detach",))),
            "SERVER is a name or a node ID.",
            examples=("host3",),
        ),
        "recover": Action(
            "range recover [options]",
            "Recovers ranges that have permanently lost quorum",
            _recover,
            (
                *_FLAGS,
                Flag("id", FlagType.UINT, "ID of the range to recover."),
                Flag("all", FlagType.BOOL, "Recover all ranges that have lost quorum.", excludes=("id",)),
                Flag("dry-run", FlagType.BOOL, "Show the plan without changing anything."),
                Flag(_CONFIRMATION, FlagType.BOOL, "Skip the confirmation prompt."),
                _DETACH,
            ),
            "Acknowledged writes may be lost. If you can bring the failed servers back, do that instead. The main group must "
            'have a leader: if it has lost quorum too, run "operator recover" first.',
            examples=("-all -dry-run",),
        ),
    },
    examples=("range create -max-size=8GiB vault/", "range list", "range delete vault/"),
)
