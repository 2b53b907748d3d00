"""Reading of configuration files, directories and fragments, in Consul's order.

Source: Consul documentation (agent command line: configuration files).
"""

import stat
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

import msgspec

from discovery.config.secrets import hide_in_syntax_error
from discovery.syntax import hcl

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
        if file_format := _find_format(path, chosen_format):
            yield SourceText(str(path), file_format, read_text(path))
        elif path in paths:
            raise ConfigError(f"file {path} has unknown extension; must be .hcl or .json, or config format must be set")
        else:
            skipped.append(f"skipping file {path}, extension must be .hcl or .json, or config format must be set")


def list_skipped_files(paths: tuple[Path, ...], chosen_format: str) -> list[Path]:
    """Return the files that `read_files` skips. Raise `ConfigError`."""
    return [path for path in _list_files(paths) if path not in paths and not _find_format(path, chosen_format)]


def _find_format(path: Path, chosen_format: str) -> str:
    """Return the format of a file, or an empty string if it is unknown."""
    extension = path.suffix.removeprefix(".")
    return chosen_format or (extension if extension in FORMATS else "")


def read_config_versions(paths: tuple[Path, ...], chosen_format: str) -> FileVersions:
    """Return the versions of the files that `read_files` reads, or those of `paths` if the files cannot be listed."""
    try:
        return read_file_versions(str(path) for path in _list_files(paths) if _find_format(path, chosen_format))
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
        if not text.isascii() and not _is_utf8(text):
            raise ConfigError(f"failed to parse flags-{number}.hcl: it is not valid UTF-8")
        yield SourceText(f"flags-{number}.hcl", HCL, text)


def _is_utf8(argument: str) -> bool:
    """Return whether an argument of this process was valid UTF-8. Python converts other bytes to lone surrogates."""
    try:
        argument.encode()
    except UnicodeEncodeError:
        return False
    return True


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
        if not _is_directory(path):
            yield path
            continue
        try:
            names = sorted(path.iterdir(), key=lambda entry: entry.name.encode(errors="surrogateescape"))
        except OSError as error:
            raise _create_open_error(path, error) from None
        yield from (entry for entry in names if not _is_directory(entry))


def _is_directory(path: Path) -> bool:
    try:
        return stat.S_ISDIR(path.stat().st_mode)
    except OSError as error:
        raise _create_open_error(path, error) from None


def read_text(path: Path) -> str:
    """Return the content of a file. Raise `ConfigError`."""
    try:
        data = path.read_bytes()
    except OSError as error:
        raise _create_open_error(path, error) from None
    try:
        return data.decode().replace("\r\n", "\n")
    except UnicodeDecodeError as error:
        before = data[: error.start].decode()
        location = format_location(str(path), before, len(before))
        raise ConfigError(f"failed to parse {path}: byte 0x{data[error.start]:02x} is not valid UTF-8 ({location})") from None


def _create_open_error(path: Path, error: OSError) -> ConfigError:
    return ConfigError(f"config: Open failed on {path}. open {path}: {(error.strerror or str(error)).lower()}")
