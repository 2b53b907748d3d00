"""`apply`: compares a directory with the cluster, and writes the differences."""

import os
import signal
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Final

from discovery.api_client.client import RequestError, StatusError
from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError, format_file_error
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.terminal import Progress
from discovery.cli.values import require_arguments

from .cluster import Cluster
from .diff import describe, format_change
from .directory import CONTENT, SCOPE_FILE, Directory, Scope, read_directory, read_scope, refuse
from .export import build_files, format_scope, write_files
from .kinds import KEYS, KINDS
from .kinds.acl import Policies, Roles
from .kinds.base import INVALID, Conflict
from .kinds.external import ExternalNodes
from .plan import Change, Effect, Stage, Stored, list_changes

_DRIFT: Final = 2
_ACL_KINDS: Final = {Policies.name, Roles.name}
_VERBS: Final = {Effect.CREATE: "create", Effect.UPDATE: "update", Effect.DELETE: "delete"}


def _run(args: Arguments) -> int:
    require_arguments(1, args.positional, "Missing DIR argument")
    if not args.positional[0]:
        raise CommandError("The DIR argument is empty")
    root = Path(args.positional[0])
    if args.flag("export"):
        _export(args, root)
        return 0
    with Progress("Reading files"):
        directory = read_directory(root)
        if args.flag("validate"):
            _validate(_compare(directory, {}), directory.scope, None, is_preview=True)
    if args.flag("validate"):
        print("Configuration is valid!")
        return 0
    return _apply(args, directory)


def _apply(args: Arguments, directory: Directory) -> int:
    cluster = Cluster(create_client(args))
    with Progress("Comparing with the cluster") as progress, error_context("Error reading the cluster"):
        found = _compare(directory, _read_cluster(cluster, directory.scope, progress))
        ignored = {Effect.SKIP} if args.flag("prune") else {Effect.SKIP, Effect.DELETE}
        progress.activity = "Validating changes"
        changes = [change for change in found if change.effect not in ignored]
        changes = _validate(changes, directory.scope, cluster, is_preview=args.flag("dry-run"))
        keys = [change for change in changes if change.kind == KEYS.name]
        parts = list(KEYS.split(cluster, keys)) if keys else []
    if len(parts) > 1 and not args.flag("in-parts"):
        problem = f"{len(keys)} keys change, which do not fit into one transaction. Set -in-parts to write them in {len(parts)}."
        problem += " Applications may then see a mixture of old and new values."
        if not args.flag("dry-run"):
            refuse([problem])
        print(f"Warning: {problem}", file=sys.stderr)
    for change in (*changes, *(change for change in found if change.effect in ignored)):
        lines = list(format_change(change, shows_values=args.flag("show-values")))
        lines[0] += " (needs -prune)" if change.effect is Effect.DELETE and not args.flag("prune") else ""
        print(*lines, sep="\n")
    counts: Counter[Effect] = Counter(
        change.effect for change in (found if args.flag("dry-run") else changes) if change.effect is not Effect.SKIP
    )
    summary = ", ".join(f"{counts[effect]} to {verb}" for effect, verb in _VERBS.items() if counts[effect])
    if args.flag("dry-run"):
        print(f"Dry run: {summary}" if counts else "No changes")
        return _DRIFT if counts else 0
    sys.stdout.flush()
    with error_context("Error! Nothing was changed, because a value was rejected"):
        KEYS.require_sizes(cluster, keys)
    first_keys = {id(part[0]): part for part in parts}
    _execute(cluster, [first_keys.get(id(each), [each]) for each in changes if each.kind != KEYS.name or id(each) in first_keys])
    print(f"Applied {len(changes)} change{'s' * (len(changes) > 1)}" if changes else "No changes")
    return 0


def _read_cluster(cluster: Cluster, scope: Scope, progress: Progress) -> dict[str, dict[str, Stored]]:
    cluster.require_token()
    stored = {}
    for name, patterns in scope.items():
        progress.activity = f"Reading {name}"
        with error_context(f"Error reading {name}"):
            try:
                stored[name] = KINDS[name].read_owned(cluster, patterns)
            except ValueError as error:
                raise RequestError(f"unexpected response: {error}") from None
    return stored


def _compare(directory: Directory, stored: Mapping[str, Mapping[str, Stored]]) -> list[Change]:
    changes = [
        change for name in directory.scope for change in list_changes(KINDS[name], directory.objects[name], stored.get(name, {}))
    ]
    # A file for such a node is a mistake that no later run repairs.
    refuse([
        f'{change.file}: the node "{change.name}" is not external: {change.old.protection}. Register its services there.'
        for change in changes
        if change.old and change.effect is Effect.SKIP and change.kind == ExternalNodes.name
    ])  # fmt: skip
    return changes


def _rank(change: Change) -> tuple[int, ...]:
    if change.effect is not Effect.DELETE:
        return KINDS[change.kind].rank(change)
    # All keys are in one transaction.
    return (Stage.KEYS, 1) if change.kind == KEYS.name else (Stage.DELETION, -list(KINDS).index(change.kind))


def _validate(changes: list[Change], scope: Scope, cluster: Cluster | None, *, is_preview: bool) -> list[Change]:
    """Return the changes in the order in which to make them. Raises `CommandError` with all problems."""
    problems = []
    for change in (each for each in changes if each.new is not None):
        try:
            KINDS[change.kind].validate(change, is_preview=is_preview)
        except INVALID as error:
            problems.append(f"{change.file}: {error}")
    refuse(problems)
    changes = sorted(changes, key=_rank)
    found = (each for name in scope for each in KINDS[name].find_problems(changes, scope, cluster))
    refuse([f"{change.file or f'cannot delete the {describe(change)}'}: {problem}" for change, problem in found])
    return changes


def _execute(cluster: Cluster, steps: Sequence[Sequence[Change]]) -> None:
    """Make the changes of each step with one write. Raises `CommandError`, which says where it has stopped."""
    total = sum(map(len, steps))
    done = 0
    with Progress("Applying", "changes", total) as progress:
        for step in steps:
            try:
                if step[0].kind == KEYS.name:
                    KEYS.execute_together(cluster, step)
                else:
                    KINDS[step[0].kind].execute(cluster, step[0])
            except (Conflict, RequestError, CommandError, KeyboardInterrupt) as error:
                reason = str(error) or "interrupted"
                if isinstance(error, Conflict):
                    reason = "another client has changed it since the comparison" + (f" ({error})" if error.args else "")
                place = describe(step[0]) + (f" and the {len(step) - 1} after it" if len(step) > 1 else "")
                is_denied = isinstance(error, StatusError) and error.status == HTTPStatus.FORBIDDEN
                raise CommandError(
                    f"Error! Stopped at the {place}: {reason}\n{done} of {total} changes were made before it. "
                    f"To make the rest, run the command again{' with that permission' * is_denied}.",
                    128 + signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1,
                ) from None
            done += len(step)
            progress.advance(len(step))


def _export(args: Arguments, root: Path) -> None:
    if present := [name for name in CONTENT if os.path.lexists(root / name)]:
        raise CommandError(f"Error! {root / present[0]} exists. Export into a directory that has no objects yet.")
    has_scope = os.path.lexists(root / SCOPE_FILE)
    if has_scope and args.texts("kv"):
        raise CommandError(f"Error! {root / SCOPE_FILE} selects what to export. Add the prefix there instead of using -kv.")
    if "" in args.texts("kv"):
        raise CommandError("Error! -kv is empty. To export all keys, write -kv=/")
    cluster = Cluster(create_client(args))
    with Progress("Exporting") as progress, error_context("Error reading the cluster"):
        everything = {name: ["*"] for name in KINDS if cluster.token or name not in _ACL_KINDS} | {
            KEYS.name: list(args.texts("kv"))
        }
        scope = read_scope(root) if has_scope else everything
        try:
            stored = _read_cluster(cluster, scope, progress)
        except CommandError as error:
            advice = "" if has_scope else f"\nTo export only some objects, first declare them in {root / SCOPE_FILE}."
            raise CommandError(f"{error}{advice}") from None
        objects = {
            name: [each.document for _, each in sorted(rows.items()) if not each.protection] for name, rows in stored.items()
        }
        refuse([
            f'the cluster has nothing to export within the scope {name} = "{pattern}". Correct it, or leave it out.'
            for name, patterns in scope.items()
            for pattern in (patterns if has_scope or name == KEYS.name else ())
            if not any(KINDS[name].is_owned(KINDS[name].get_name(each), [pattern]) for each in objects[name])
        ])  # fmt: skip
        if not any(objects.values()):
            refuse(["the cluster has nothing to export. To include keys, name their prefixes with -kv."])
        files = build_files(objects)
        if not has_scope:
            files[SCOPE_FILE] = format_scope({name: patterns for name, patterns in scope.items() if objects[name]})
        progress.activity = "Writing files"
        try:
            write_files(root, files)
        except OSError as error:
            raise CommandError(f"Error writing the export: {format_file_error('write', error)}") from None
    print(f"Exported to {root}: " + ", ".join(f"{name} ({len(rows)})" for name, rows in objects.items() if rows), flush=True)
    print("The files may contain secrets. Review them before you commit them.", file=sys.stderr)


_WRITING: Final = ("dry-run", "prune", "in-parts", "show-values")

APPLY: Final = Action(
    "apply [options] DIR",
    "Updates keys, policies and other objects from a directory",
    _run,
    (
        *(flag for flag in SERVER_FLAGS if flag.name != "stale"),
        Flag("dry-run", FlagType.BOOL, "List the differences without applying them. The exit code is 2 if there are any."),
        Flag("prune", FlagType.BOOL, "Delete the objects within the scope that have no file."),
        Flag("in-parts", FlagType.BOOL, "Allow several transactions if the changed keys do not fit into one."),
        Flag("show-values", FlagType.BOOL, "Show the old and new values, which may be secrets."),
        Flag("export", FlagType.BOOL, "Write the objects of the cluster to DIR instead.", excludes=(*_WRITING, "validate")),
        Flag("kv", FlagType.LIST, "Prefix of the keys to export. May be repeated.", metavar="prefix", needs=("export",)),
        Flag("validate", FlagType.BOOL, 'Check the files without an agent, like "discovery validate DIR".', excludes=_WRITING),
    ),
    "DIR has a file apply.hcl that declares its scope, and the directories kv, policies, roles, config, queries and external. "
    "All changes are validated before the first one is made. The command also works with Consul.",
    examples=("-export -kv=app/ cluster/", "-dry-run cluster/", "-prune cluster/"),
)
