"""`operator recover`: restores a cluster from the surviving servers after a permanent loss of quorum."""

import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from discovery.base.identifiers import Address, ServerId, split_host_port
from discovery.cli.action import Action
from discovery.cli.errors import CommandError, UsageError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, format_table, is_json, print_json
from discovery.cli.terminal import Progress
from discovery.model.feature import Schema
from discovery.replication.quorum_recovery import (
    RAFT_DIRECTORY,
    Corruption,
    QuorumSurvives,
    RecoveryPlan,
    RecoveryRefused,
    Survivor,
    apply_plan,
    apply_salvage,
    plan_recovery,
    plan_salvage,
    read_survivor,
)
from discovery.server.external_files import load_local_files

_CONNECT_TIMEOUT: Final = 2.0
_CONFIRMATION: Final = "yes"


class _Salvage(NamedTuple):
    """Recovery plan for a corrupt Raft group other than the main one, such as `range 7`."""

    name: str
    best: Survivor
    corruption: Corruption


def _recover(args: Arguments) -> None:
    if not args.positional:
        raise UsageError("At least one surviving server's data directory is required")
    try:
        with Progress("Reading the logs and probing the other servers"):
            plan, salvages, notes = _create_plans(args)
        for note in notes:
            print(note, file=sys.stderr)
        document = _create_document(plan) if plan else {}
        if salvages:
            document["Groups"] = [
                {"Name": each.name, **_create_corruption_document(each.best, each.corruption)} for each in salvages
            ]
        if not is_json(args):
            print("\n\n".join([*([_format_plan(plan)] if plan else []), *map(_format_salvage, salvages)]))
        document["Done"] = not args.flag("dry-run")
        if document["Done"]:
            _confirm(args)
            now = datetime.now(UTC)
            with Progress("Copying the log and writing the configuration"):
                # The main group is last, because its recovery cannot be repeated.
                copies = [apply_salvage(each.best, each.corruption, now) for each in salvages]
                if plan:
                    copies.append(apply_plan(plan, now))
                    document["Copy"] = str(copies[-1])
            if not is_json(args):
                print(_format_result(plan, copies))
    except RecoveryRefused as refusal:
        raise CommandError(f"Error recovering: {refusal}") from None
    if is_json(args):
        print_json(document)


def _create_plans(args: Arguments) -> tuple[RecoveryPlan | None, list[_Salvage], list[str]]:
    """Return the plans for the main group and for the others, and notes on what they leave out. Raises `RecoveryRefused`."""
    directories = list(map(Path, args.positional))
    local_files = load_local_files(args.load_schema().features)
    try:
        groups = [each for files in local_files for each in files.find_groups(directories).items()]
    except OSError as error:
        raise RecoveryRefused(str(error)) from error
    notes: list[str] = []
    salvages = [salvage for name, replicas in groups if (salvage := _plan_group(name, replicas, notes))]
    if groups and not (directories[0] / RAFT_DIRECTORY).exists():
        if not salvages:
            raise RecoveryRefused(
                "\n".join(
                    [f"{directories[0]} has no directory {RAFT_DIRECTORY}, and no corrupt range that can be recovered", *notes]
                )
            )
        return None, salvages, notes
    try:
        return _create_plan(args), salvages, notes
    except QuorumSurvives as refusal:
        if not salvages:
            raise RecoveryRefused("\n".join([str(refusal), *notes])) from None
        return None, salvages, ["The main group has a quorum and was not changed.", *notes]


def _plan_group(name: str, replicas: Mapping[Path, ServerId], notes: list[str]) -> _Salvage | None:
    """Return the recovery plan for one Raft group, or None if the group needs no change or cannot be recovered.

    The reason for a rejection is added to `notes` instead of being raised, so that the other groups can continue.
    """
    own, *copies = replicas.items()
    others = []
    try:
        first = read_survivor(*own)
        for copy in copies:
            try:
                others.append(read_survivor(*copy))
            except RecoveryRefused as refusal:
                notes.append(f"A replica of {name} was skipped: {refusal}")
        planned = plan_salvage([first, *others])
    except RecoveryRefused as refusal:
        notes.append(f"The replica of {name} was not changed: {refusal}")
        return None
    return _Salvage(name, *planned) if planned else None


def _create_plan(args: Arguments) -> RecoveryPlan:
    survivors = [read_survivor(Path(directory)) for directory in args.positional]
    return plan_recovery(
        survivors,
        other_survivors=[ServerId(server_id) for server_id in args.texts("survivor")],
        addresses={ServerId(server_id): Address(address) for server_id, address in args.pairs("address").items()},
        is_reachable=lambda s: _is_reachable(s.address),
    )


def _is_reachable(address: str) -> bool:
    try:
        with socket.create_connection(split_host_port(address), timeout=_CONNECT_TIMEOUT):
            return True
    except OSError, ValueError:
        return False


def _confirm(args: Arguments) -> None:
    if args.flag(_CONFIRMATION):
        return
    if is_json(args):
        raise CommandError("Error recovering: -format=json cannot prompt for confirmation, so -yes is required")
    print(f'Type "{_CONFIRMATION}" to write these changes to {args.positional[0]}: ', end="", flush=True)
    if sys.stdin.readline().strip() != _CONFIRMATION:
        raise CommandError("Nothing was changed")


# --- Output ---------------------------------------------------------------------------------------------------------


def _format_plan(plan: RecoveryPlan) -> str:
    newest = f"{plan.best.id} has the most recent log, which will be used."
    if plan.corruption is not None:
        corrupt = ", ".join(survivor.id for survivor in plan.survivors if survivor.corrupt)
        newest = (
            f"These servers have corrupt files: {corrupt}.\nThe intact parts of all logs will become the log of {plan.best.id}."
        )
    return "\n\n".join(
        (
            format_table(_build_survivor_rows(plan)),
            newest,
            _format_losses(plan),
            f"The new cluster configuration will be:\n{format_table(_build_server_rows(plan))}",
        )
    )


def _build_survivor_rows(plan: RecoveryPlan) -> list[list[str]]:
    rows = [["Survivor", "Term", "Last entry (term/index)", "Snapshot (term/index)", "Directory"]]
    for survivor in plan.survivors:
        last = f"{survivor.last_term}/{survivor.last_index}"
        snapshot = f"{survivor.snapshot_term}/{survivor.snapshot_index}"
        rows.append([survivor.id, str(survivor.term), last, snapshot, str(survivor.directory)])
    return rows


def _format_losses(plan: RecoveryPlan) -> str:
    best = plan.best
    lost = "\n".join(f"  {server.id}  {server.address}" for server in plan.lost)
    text = f"These voters are lost and must never be started with their old data:\n{lost}\n" if plan.lost else ""
    if plan.corruption is None:
        text += f"Any writes they acknowledged after index {best.last_index} (term {best.last_term}) are lost."
    else:
        text += _format_corruption(plan.corruption, best, "Keys, services, locks and tokens")
    for server_id, count in plan.dropped:
        text += f"\n{count} entries at the end of {server_id}'s log are missing from the newest log and will be deleted."
    return text


def _format_corruption(corruption: Corruption, best: Survivor, content: str) -> str:
    last = best.last_index
    text = f"The data is intact up to index {last} (term {best.last_term})."
    if corruption.lost_entries:
        text += f"\nEntries {last + 1} to {last + corruption.lost_entries} are LOST, because entry {last + 1} has no intact copy."
    if not corruption.is_end_known:
        text += "\nLater writes may be LOST: too few servers have a log that is readable to the end."
    elif not corruption.lost_entries:
        return f"{text} That is the last entry in these logs, so no writes are known to be lost."
    return (
        f"{text}\n{content} will be rolled back to index {last}, including any that were deleted since.\n"
        "To lose fewer writes, also pass copies of all other servers' data directories, or restore a newer backup afterwards."
    )


def _build_server_rows(plan: RecoveryPlan) -> list[list[str]]:
    rows = [["ID", "Address", "Voter"]]
    return rows + [[server.id, server.address, str(server.voter).lower()] for server in plan.configuration.servers]


def _format_salvage(salvage: _Salvage) -> str:
    return (
        f"The intact parts of all logs of {salvage.name} will become the log in {salvage.best.directory}.\n"
        f"{_format_corruption(salvage.corruption, salvage.best, 'The keys of the range')}"
    )


def _format_result(plan: RecoveryPlan | None, copies: Sequence[Path]) -> str:
    start = "Now start all servers."
    if plan:
        start = f"Now start {plan.best.id} and the other survivors. They will get the new configuration from it."
    return (
        f"Done. The original log was saved to {', '.join(map(str, copies))}.\n{start}\n"
        'If the cluster has ranges, run "discovery range recover -all" once all survivors are up and have a leader.\n'
        "Ranges that have lost quorum stay unavailable until then. That command may also lose writes, and shows its plan first."
    )


def _create_document(plan: RecoveryPlan) -> dict[str, Any]:
    return {
        "Survivors": [_create_survivor_document(survivor) for survivor in plan.survivors],
        "Kept": plan.best.id,
        "Lost": [{"ID": server.id, "Address": server.address} for server in plan.lost],
        "Dropped": [{"ID": server_id, "Entries": count} for server_id, count in plan.dropped],
        "Damage": plan.corruption
        and {
            "Servers": [survivor.id for survivor in plan.survivors if survivor.corrupt],
            **_create_corruption_document(plan.best, plan.corruption),
        },
        "Servers": [{"ID": each.id, "Address": each.address, "Voter": each.voter} for each in plan.configuration.servers],
    }


def _create_corruption_document(best: Survivor, corruption: Corruption) -> dict[str, Any]:
    return {
        "LastIntactIndex": best.last_index,
        "LostEntries": corruption.lost_entries,
        "MayLoseLaterWrites": not corruption.is_end_known,
    }


def _create_survivor_document(survivor: Survivor) -> dict[str, Any]:
    return {
        "ID": survivor.id,
        "Directory": str(survivor.directory),
        "Term": survivor.term,
        "LastTerm": survivor.last_term,
        "LastIndex": survivor.last_index,
        "SnapshotTerm": survivor.snapshot_term,
        "SnapshotIndex": survivor.snapshot_index,
    }


RECOVER: Final = Action(
    "operator recover [options] DATA_DIR [DATA_DIR ...]",
    "Restores a cluster from the surviving servers after permanent quorum loss",
    _recover,
    (
        FORMAT,
        Flag("dry-run", FlagType.BOOL, "Show the plan without changing anything."),
        Flag(_CONFIRMATION, FlagType.BOOL, "Skip the confirmation prompt."),
        Flag(
            "survivor",
            FlagType.LIST,
            "ID of a stopped server on another machine that still has its log. Run this command on the machine with the "
            "newest log; -dry-run shows each machine's log. May be repeated.",
            metavar="id",
        ),
        Flag("address", FlagType.PAIRS, "New address of a surviving server. May be repeated.", metavar="id=host:port"),
    ),
    "Each DATA_DIR is a surviving server's data directory. Stop those servers first. The command will not run while a quorum "
    "may still exist. It backs up the log before changing it. Acknowledged writes may be lost; the plan shows which ones. If "
    "logs are corrupt, pass every server's directory, copying them from other machines if necessary. The intact parts are then "
    "merged into the log in the first DATA_DIR. This also applies to range replicas in those directories. If ranges.data_dir "
    "is set, run the command again with the range data directories.",
    examples=("-dry-run /var/lib/discovery",),
)

# mypy does not accept a named tuple as a callable.
run: Final[Callable[[Sequence[str]], int]] = partial(RECOVER.__call__, load_schema=lambda: Schema(()))
"""Variant of the command that knows no features, and so recovers only the main Raft group."""
