"""The files that belong to `init`, and how it tells an edit of the operator from the output of an earlier run.

`checksums.json` has a checksum of each file as `init` last wrote it. A file that still has this checksum may be replaced,
whichever release wrote it. Comments, empty lines and indentation do not count.

If a file's checksum is missing, the file is unedited if the templates produce it from values that an earlier run could have had.
A comparison with the new content alone would not work, because that differs after each change of the servers.
"""

import difflib
import hashlib
import itertools
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from discovery.cli.certificates import replace_file
from discovery.cli.errors import CommandError
from discovery.cli.init.cluster_files import Files, write_new_files
from discovery.cli.init.recommended_config import SITE_FILE
from discovery.cli.values import read_file, read_text

CHECKSUM_FILE: Final = "checksums.json"
_MAX_SHOWN_LINES: Final = 20
_SECRET: Final = re.compile(r"[0-9a-fA-F-]{36}|[\w+/]{22,}=+")
_HCL_TOKEN: Final = re.compile(r'"(\\.|[^"\\])*"|(#|//).*|((?P<name>\w+)[\s=]*)?(?P<opening>\{)|(?P<closing>\})')
"""String, comment or brace. An edited file may be invalid, so the HCL parser cannot be used."""
_ADVICE: Final = {
    ".hcl": f"Put these settings in {{directory}}/{SITE_FILE}, inside the same blocks.",
    ".sh": "Put these lines in {directory}/site.sh.",
    ".yml": "Put your own rules in {directory}/site-alerts.yml.",
    ".json": "Save your dashboard under another name.",
    ".conf": "Make this change in your resolver's configuration.",
    ".token": "If this token is the valid one, put it in cluster.json.",
}


class _Checksums(msgspec.Struct, frozen=True):
    """Content of `checksums.json`."""

    files: dict[str, str] = {}
    """Result of `compute_checksum` for each file of `init`, by its path."""
    replaced: list[str] = []
    """`SHA256 PATH` for each version of a file that `init` has replaced. `copy.sh` recognizes unedited copies by it."""


def list_settings(data: bytes) -> list[str]:
    """Return the lines of a file without comment lines, empty lines and indentation."""
    lines = (line.strip() for line in data.decode(errors="replace").split("\n"))
    return [line for line in lines if line and not line.startswith("#")]


def compute_checksum(data: bytes) -> str:
    """Return the SHA-256 of the lines that `list_settings` returns."""
    return hashlib.sha256("\n".join(list_settings(data)).encode()).hexdigest()


def _read() -> _Checksums:
    if not Path(CHECKSUM_FILE).exists():
        return _Checksums()
    try:
        return msgspec.json.decode(read_text(CHECKSUM_FILE, "Error reading the checksums"), type=_Checksums)
    except msgspec.DecodeError as error:
        raise CommandError(f"{CHECKSUM_FILE} is corrupt: {error}. Restore it from your copy, or delete it.") from None


def read_checksums() -> dict[str, str]:
    """Return the recorded checksum of each file by its path. Raises `CommandError`."""
    return _read().files


def record_checksums(files: Files, outgoing: Iterable[Path] = ()) -> None:
    """Record that `init` has written `files`, and that it is about to replace `outgoing`. Raises `CommandError`."""
    former = _read()
    checksums = {name: checksum for name, checksum in former.files.items() if Path(name).exists()}
    checksums |= {str(path): compute_checksum(data) for path, data in files.items()}
    versions = (f"{hashlib.sha256(read_file(str(path), 'Error comparing')).hexdigest()} {path}" for path in outgoing)
    replaced = [line for line in dict.fromkeys([*former.replaced, *versions]) if Path(line.partition(" ")[2]).exists()]
    current = _Checksums(checksums, replaced)
    data = msgspec.json.format(msgspec.json.encode(current)) + b"\n"
    if not Path(CHECKSUM_FILE).exists():
        write_new_files({Path(CHECKSUM_FILE): data})
    elif current != former:
        replace_file(Path(CHECKSUM_FILE), data)


def find_edits(found: Files, wanted: Files, earlier: Sequence[Mapping[Path, bytes]]) -> dict[Path, list[str]]:
    """Return the changed lines of each file in `found` that the operator has edited.

    `wanted` has the content that this run would write. Each item of `earlier` has what an earlier run can have written.
    """
    checksums = read_checksums()
    edits = {}
    for path, data in found.items():
        versions = [*(files[path] for files in earlier if path in files), wanted[path]]
        if str(path) in checksums:
            known = [checksums[str(path)], compute_checksum(wanted[path])]
        else:
            known = list(map(compute_checksum, versions))
        if compute_checksum(data) not in known:
            differences = (_compare(version, data, path) for version in versions)
            edits[path] = min(filter(None, differences), key=len)
    return edits


def _compare(original: bytes, edited: bytes, path: Path) -> list[str]:
    """Return the removed lines after `- ` and the added ones after `+ `, without secrets."""
    list_lines = _list_with_blocks if path.suffix == ".hcl" else list_settings
    old = list_lines(original)
    new = list_lines(edited)
    changes = []
    matcher = difflib.SequenceMatcher(None, list_settings(original), list_settings(edited))
    for operation, old_start, old_end, new_start, new_end in matcher.get_opcodes():
        if operation != "equal":
            changes += [("-", _SECRET.sub("(hidden)", line)) for line in old[old_start:old_end]]
            changes += [("+", _SECRET.sub("(hidden)", line)) for line in new[new_start:new_end]]
    if path.suffix == ".token":
        return [f"{sign} (hidden)" for sign, _ in changes]
    if path.name == "secrets.hcl":
        changes = [(sign, re.sub(r'"[^"]*"?', '"(hidden)"', text)) for sign, text in changes]
    return [f"{sign} {text}" for sign, text in changes]


def _list_with_blocks(data: bytes) -> list[str]:
    """Return the lines of `list_settings` for an HCL file. A nested line gets a comment such as `# in tls { https { } }`."""
    lines = []
    blocks: list[str] = []
    for line in list_settings(data):
        path = "".join(f" {name} {{" for name in blocks if name)
        lines.append(f"{line}  # in{path}{' }' * path.count('{')}" if path and line != "}" else line)
        for token in _HCL_TOKEN.finditer(line):
            if token["opening"]:
                blocks.append(token["name"] or "")
            elif token["closing"] and blocks:
                blocks.pop()
    return lines


def describe_edits(edits: Mapping[Path, Sequence[str]]) -> str:
    """Return the message with which a run stops, with the place for each edit."""
    heading = "These generated files have edits that would be overwritten. No files were changed."
    ending = "Then rerun the command with -discard-edits. It keeps a copy of each of these files."
    return "\n".join([heading, *_list_edits(edits), ending])


def describe_possible_edits(edits: Mapping[Path, Sequence[str]]) -> str:
    """Return the differences of replaced files, in which the operator's edits look like changes between releases."""
    heading = 'These files were from before release 0.5.0, and have been replaced. Lines with "+" are only in the old file.'
    ending = "If you wrote any of these lines yourself, move them as described before you copy the directories."
    # Settings are shown in full, because this is the only occasion to notice a lost one.
    return "\n".join([heading, *_list_edits(edits, unlimited_suffix=".hcl"), ending])


def _list_edits(edits: Mapping[Path, Sequence[str]], unlimited_suffix: str = "") -> list[str]:
    lines = [""]
    for path, changes in edits.items():
        shown = changes if path.suffix == unlimited_suffix else changes[:_MAX_SHOWN_LINES]
        lines += [f"  {path}", *(f"      {line}" for line in shown)]
        if len(changes) > len(shown):
            lines.append(f"      and {len(changes) - len(shown)} more lines")
        lines.append(f"    {_ADVICE[path.suffix].format(directory=path.parent)}")
        if path.name == "secrets.hcl":
            lines.append("    A new gossip key or shared token belongs in cluster.json.")
        lines.append("")
    return lines


def save_copies(paths: Iterable[Path]) -> list[Path]:
    """Copy files into a new directory such as `replaced_1`, and return the copies. Raises `CommandError`."""
    directory = next(path for number in itertools.count(1) if not os.path.lexists(path := Path(f"replaced_{number}")))
    copies = {directory / path: read_file(str(path), "Error saving a copy") for path in paths}
    write_new_files(copies)
    return list(copies)
