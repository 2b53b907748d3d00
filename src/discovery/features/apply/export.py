"""Writing of a directory from the objects of a cluster."""

import base64
import json
import re
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

from discovery.storage.files import atomic_write

from .directory import SCOPE_FILE, Scope
from .file_names import is_portable
from .kinds import KEYS, KINDS
from .kinds.base import encode_json
from .kinds.keys import KEY_LIST
from .plan import Document

_GIT_FILES: Final = {
    ".gitattributes": b"# Values are bytes, so git must not convert their line ends.\n* -text\n",
    ".gitignore": b"# apply -prune would delete a key whose file git ignores.\n![!.#]*\n*~\n*.bak\n*.orig\n*.rej\n",
}
_IGNORE_FILE: Final = ".gitignore"
_BELOW_KIND: Final = ("", "**/[!.#]*/", "**/[!.#]*.hcl", "**/[!.#]*.json")
"""Patterns for a kind's directory, its subdirectories and its files. Git does not look into an ignored directory."""
_TRACKED: Final = (SCOPE_FILE, KEY_LIST, *(f"{name}/{pattern}" for name in KINDS for pattern in _BELOW_KIND))
_IGNORE_RULES: Final = b"# apply -prune would delete an object whose file git ignores.\n" + b"".join(
    f"!/{pattern}\n".encode() for pattern in _TRACKED
)


class _Files:
    """Files by relative path, whose names do not collide on a file system that ignores letter case."""

    def __init__(self) -> None:
        self.contents: dict[str, bytes] = {}
        self._spellings: dict[str, str] = {}

    def add(self, path: str, data: bytes) -> bool:
        """Add a file, or return False if its name is not portable or not free."""
        parts = path.split("/")
        if not is_portable(path) or path.lower() in self._spellings:
            return False
        parents = ["/".join(parts[:length]) for length in range(1, len(parts))]
        if any(each in self.contents or self._spellings.get(each.lower(), each) != each for each in parents):
            return False
        self._spellings |= {each.lower(): each for each in (*parents, path)}
        self.contents[path] = data
        return True

    def add_document(self, directory: str, name: str, document: Document) -> None:
        """Add a JSON file. The name of its object is in the document, so the file may have any name."""
        data = encode_json(document)
        plain = re.sub(r"[^\w-]", "_", name, flags=re.ASCII)[:100]
        number = 1
        path = f"{directory}/{name.replace('*', '_all')}.json"
        while not self.add(path, data):
            path = f"{directory}/{number}-{plain}.json"
            number += 1


def build_files(objects: Mapping[str, Iterable[Document]]) -> dict[str, bytes]:
    """Return the files for the documents of each kind, by relative path."""
    files = _Files()
    listed = list(_add_keys(files, objects.get(KEYS.name, ())))
    for name in objects.keys() - {KEYS.name}:
        for file, content in (each for document in objects[name] for each in KINDS[name].export(document)):
            if isinstance(content, bytes):
                files.contents[f"{name}/{file}"] = content
            else:
                files.add_document(name, file, content)
    if any(path.startswith(f"{KEYS.name}/") for path in files.contents):
        files.contents |= {f"{KEYS.name}/{name}": content for name, content in _GIT_FILES.items()}
    return files.contents | ({KEY_LIST: encode_json(listed)} if listed else {})


def _add_keys(files: _Files, keys: Iterable[Document]) -> Iterator[Document]:
    """Add a file for each key, and yield the keys that cannot have one. The reverse order prefers `a/b` to `a`."""
    listed = [
        key
        for key in sorted(keys, key=KEYS.get_name, reverse=True)
        if key["Flags"] or not files.add(f"{KEYS.name}/{key['Name']}", key["Value"])
    ]
    for key in reversed(listed):
        yield {"key": key["Name"], "flags": key["Flags"], "value": base64.b64encode(key["Value"]).decode()}


def format_scope(scope: Scope) -> bytes:
    lines = (f"  {name} = {json.dumps(patterns, ensure_ascii=False)}\n" for name, patterns in scope.items())
    return f"# apply -prune deletes the objects that match these names and have no file.\nowns {{\n{''.join(lines)}}}\n".encode()


def write_files(root: Path, files: Mapping[str, bytes]) -> None:
    """Write files that do not exist yet, and make git track them. They appear only when all are complete. Raises `OSError`."""
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    rules = (root / _IGNORE_FILE).read_bytes() if (root / _IGNORE_FILE).exists() else b""
    if _IGNORE_RULES not in rules:
        files = {**files, _IGNORE_FILE: (rules and rules + b"\n") + _IGNORE_RULES}
    with tempfile.TemporaryDirectory(prefix=".export-", dir=root) as staging:
        for name, data in files.items():
            path = Path(staging, name)
            path.parent.mkdir(parents=True, exist_ok=True)
            atomic_write(path, data, 0o666, is_durable=False)
        for entry in sorted(Path(staging).iterdir(), key=lambda each: each.name == SCOPE_FILE):
            entry.rename(root / entry.name)
