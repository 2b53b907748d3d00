"""Reading of configuration files, directories and fragments, in Consul's order.

Source: Consul documentation (agent command line: configuration files).
"""

import os
import stat
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

import msgspec

from discovery.config.secrets import hide_in_syntax_error
from discovery.syntax import hcl
from discovery.syntax.user_files import InvalidFile, decode_text

from . import json_text
from .repeated_keys import drop_replaced_values
from .tree import ConfigError, Document, check_depth, format_location

HCL: Final = "hcl"
JSON: Final = "json"
FORMATS: Final = (HCL, JSON)

type FileVersions = Mapping[str, tuple[int, int, int] | None]


class SourceText(msgspec.Struct, frozen=True):
    name: str
    """A path, or the name of a fragment in messages."""
    format: str
    text: str


def read_files(paths: tuple[Path, ...], chosen_format: str, skipped: list[str]) -> Iterator[SourceText]:
    """Read the configuration files in `paths`. Raise `ConfigError`.

    The files of a directory are read in the bytewise order of their names. Unless `chosen_format` is set, a file must end in
    `.hcl` or `.json`. Any other file is an error if `paths` names it, and is otherwise skipped with a warning in `skipped`.
    """
    for path in _list_files(paths):
        if file_format := _find_format(path, paths, chosen_format):
            yield SourceText(str(path), file_format, read_text(path))
        elif path in paths:
            raise ConfigError(f"file {path} has unknown extension; must be .hcl or .json, or config format must be set")
        else:
            skipped.append(f"skipping file {path}, extension must be .hcl or .json, or config format must be set")


def list_skipped_files(paths: tuple[Path, ...], chosen_format: str) -> list[Path]:
    """Return the files that `read_files` skips. Raise `ConfigError`."""
    return [path for path in _list_files(paths) if path not in paths and not _find_format(path, paths, chosen_format)]


def _find_format(path: Path, paths: tuple[Path, ...], chosen_format: str) -> str:
    """Return the format of a file, or an empty string if it is unknown. In a directory, Consul skips `a.HCL`, so we do too."""
    extension = (path.suffix.lower() if path in paths else path.suffix).removeprefix(".")
    return chosen_format or (extension if extension in FORMATS else "")


def read_config_versions(paths: tuple[Path, ...], chosen_format: str) -> FileVersions:
    """Return the versions of the files that `read_files` reads, or those of `paths` if the files cannot be listed."""
    try:
        return read_file_versions(str(path) for path in _list_files(paths) if _find_format(path, paths, chosen_format))
    except ConfigError:
        return read_file_versions(map(str, paths))


def read_file_versions(paths: Iterable[str]) -> FileVersions:
    """Return the version of each file: its inode, its size and its change time (ctime). A missing file has the version None."""
    versions: dict[str, tuple[int, int, int] | None] = {}
    for path in paths:
        try:
            status = Path(path).stat()
            versions[path] = status.st_ino, status.st_size, status.st_ctime_ns
        except OSError:
            versions[path] = None
    return versions


def read_fragments(texts: tuple[str, ...]) -> Iterator[SourceText]:
    """Yield the configuration given on the command line. Raise `ConfigError`."""
    for number, text in enumerate(texts):
        name = f"flags-{number}.hcl"
        yield SourceText(name, HCL, _decode(name, text.encode(errors="surrogateescape")))


def parse_hcl(name: str, text: str) -> hcl.Table:
    """Parse an HCL source. Raises `ConfigError`."""
    try:
        root = hcl.parse(text)
    except hcl.SyntaxFault as error:
        message = hide_in_syntax_error(str(error), text, error.offset)
        raise ConfigError(f"failed to parse {name}: {message} ({format_location(name, text, error.offset)})") from None
    check_depth(name, root)
    return root


def parse(source: SourceText) -> Document:
    """Parse a source. Raise `ConfigError`. HCL includes JSON, so a source in HCL may contain either syntax."""
    if not source.text.strip():
        return Document.empty(source.name)
    if source.format == HCL and not source.text.lstrip().startswith("{"):
        root = parse_hcl(source.name, source.text)
    else:
        try:
            root = json_text.parse(source.name, source.text)
        except ConfigError as error:
            note = "" if source.format == JSON else "; HCL that begins with a brace is read as JSON"
            raise ConfigError(f"{error}{note}") from None
    return drop_replaced_values(Document(source.name, source.text, root), is_json=source.format == JSON)


def _list_files(paths: tuple[Path, ...]) -> Iterator[Path]:
    for path in paths:
        try:
            is_directory = stat.S_ISDIR(path.stat().st_mode)
            entries = sorted(path.iterdir(), key=lambda entry: os.fsencode(entry.name)) if is_directory else [path]
            yield from (entry for entry in entries if not stat.S_ISDIR(entry.stat().st_mode))
        except OSError as error:
            raise _create_open_error(error.filename, error) from None


def read_text(path: Path) -> str:
    """Return the content of a file. Raise `ConfigError`."""
    try:
        return _decode(str(path), path.read_bytes())
    except OSError as error:
        raise _create_open_error(path, error) from None


def _decode(name: str, data: bytes) -> str:
    try:
        return decode_text(name, data)
    except InvalidFile as error:
        raise ConfigError(f"failed to parse {name}: {error}") from None


def _create_open_error(path: Path | str, error: OSError) -> ConfigError:
    return ConfigError(f"config: Open failed on {path}. open {path}: {(error.strerror or str(error)).lower()}")
