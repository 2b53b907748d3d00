"""Reading of a directory: its scope in `apply.hcl`, and the objects in its files."""

import difflib
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from discovery.base.errors import InvalidRequest
from discovery.cli.errors import CommandError, format_file_error
from discovery.cli.output import escape_unprintable

from .file_names import is_ignored
from .kinds import KEYS, KINDS
from .kinds.base import INVALID, Kind, parse_file, warn
from .kinds.keys import KEY_LIST
from .plan import Declared

SCOPE_FILE: Final = "apply.hcl"
CONTENT: Final = (*KINDS, KEY_LIST)
"""Entries of the directory that have objects."""

type Scope = Mapping[str, Sequence[str]]
"""Patterns of the names that a directory owns, by kind."""


class Directory(NamedTuple):
    scope: Scope
    objects: Mapping[str, Mapping[str, Declared]]
    """Objects by kind, and by `Rules.identify`."""


class _ScopeFile(msgspec.Struct, forbid_unknown_fields=True):
    owns: dict[str, list[str]]


def refuse(problems: Sequence[str]) -> None:
    """Raise `CommandError` if there are problems."""
    if problems:
        lines = (f"Error: {escape_unprintable(' '.join(map(str.strip, problem.split('\n'))).strip())}" for problem in problems)
        raise CommandError("\n".join([*lines, "Nothing was changed."]))


def read_scope(root: Path) -> Scope:
    """Return the scope, with the kinds in the order of `KINDS`. Raises `CommandError`."""
    example = 'Expected a block such as: owns { kv = ["app/"] }'
    try:
        owns = msgspec.convert(parse_file(SCOPE_FILE, (root / SCOPE_FILE).read_bytes()), _ScopeFile).owns
    except OSError as error:
        raise CommandError(f'Error! {format_file_error("open", error)}. Check the path, or start with "apply -export".') from None
    except INVALID as error:
        raise CommandError(f"Error! {SCOPE_FILE}: {error}. {example}") from None
    if unknown := owns.keys() - KINDS.keys():
        raise CommandError(f'Error! {SCOPE_FILE}: unknown kind "{min(unknown)}", expected one of: {", ".join(KINDS)}')
    if not any(owns.values()) or any("" in patterns for patterns in owns.values()):
        raise CommandError(f'Error! {SCOPE_FILE} has an empty scope. {example}. For all keys, write "/".')
    return {name: owns[name] for name in KINDS if owns.get(name)}


def read_directory(root: Path) -> Directory:
    """Return the objects of a directory, which are decoded but not yet validated. Raises `CommandError`."""
    scope = read_scope(root)
    objects: dict[str, dict[str, Declared]] = {name: {} for name in KINDS}
    problems: list[str] = []
    try:
        for entry in sorted(root.iterdir()):
            if entry.name in CONTENT:
                kind = KINDS.get(entry.name, KEYS)
                for file, data in _read_files(entry, entry.name, (root.resolve(),), problems):
                    try:
                        _add_file(kind, file, data, scope.get(kind.name, ()), objects[kind.name])
                    except INVALID as error:
                        problems.append(f"{file}: {str(error).removeprefix(f'{file}: ').replace(f' parse {file}:', ' parse:')}")
            elif is_ignored(entry.name) or entry.name == SCOPE_FILE or os.path.lexists(entry / SCOPE_FILE):
                continue
            elif similar := difflib.get_close_matches(entry.name.lower(), CONTENT, 1, 0.85):
                problems.append(f'{entry.name} would be ignored. If it has objects, rename it to "{similar[0]}".')
            elif entry.suffix == ".hcl" or any(each.suffix in (".hcl", ".json") for each in entry.rglob("*")):
                warn(entry.name, f"skipped. Objects belong in one of: {', '.join(CONTENT)}.")
    except OSError as error:
        problems.append(format_file_error("open", error))
    refuse(problems)
    refuse([
        f'{SCOPE_FILE}: no file is within the scope {name} = "{pattern}". Is the checkout complete? If you no longer need the '
        "scope, remove it, and delete its objects with their own commands."
        for name, patterns in scope.items()
        for pattern in patterns
        if not any(KINDS[name].is_owned(KINDS[name].get_name(each.document), [pattern]) for each in objects[name].values())
    ])  # fmt: skip
    return Directory(scope, objects)


def _read_files(path: Path, name: str, parents: tuple[Path, ...], problems: list[str]) -> Iterator[tuple[str, bytes]]:
    """Yield the relative path and the content of each file. `parents` has the real paths of the directories above `path`."""
    real = path.resolve() if path.is_symlink() else parents[-1] / path.name
    is_link = real != parents[-1] / path.name
    if is_link and (not real.is_relative_to(parents[0]) or real in parents or ".git" in real.relative_to(parents[0]).parts):
        # A pull request could otherwise copy any file of the CI machine into a key.
        problems.append(f"{name}: the symbolic link leads out of the directory, or into a loop. Replace it with a copy.")
    elif name.encode(errors="replace").decode() != name:
        problems.append(f"{name}: the name is not valid UTF-8. Rename the file.")
    elif path.is_file():
        yield name, path.read_bytes()
    elif not path.is_dir():
        problems.append(f"{name} is a broken link or a special file, expected a regular file")
    else:
        for entry in sorted(path.iterdir(), key=lambda each: each.name):
            if not is_ignored(entry.name):
                yield from _read_files(entry, f"{name}/{entry.name}", (*parents, real), problems)
            elif name.partition("/")[0] == KEYS.name and not entry.name.startswith((".git", ".DS_Store")):
                warn(f"{name}/{entry.name}", f"skipped as a hidden file or a backup. A key of this name belongs in {KEY_LIST}.")


def _add_file(kind: Kind, file: str, data: bytes, patterns: Sequence[str], objects: dict[str, Declared]) -> None:
    if kind is not KEYS and not file.lower().endswith((".hcl", ".json")):
        if file.lower().endswith(".md"):
            return
        raise InvalidRequest("unknown extension, expected .hcl or .json")
    for document in kind.decode(file, data):
        if not kind.is_owned(name := kind.get_name(document), patterns):
            raise InvalidRequest(
                f'the {kind.noun} "{name}" is outside the scope. Correct it, or extend {kind.name} in {SCOPE_FILE}.'
            )
        first = objects.get(key := kind.identify(document))
        objects[key] = Declared(kind.merge(first, document), first.file) if first else Declared(document, file)
