"""Combination of the JavaScript modules that the first page of the web interface needs into one response.

A browser spends several milliseconds on each request, which adds up to a quarter of the time until the first rows. The combined
modules share one scope. So their top-level names must differ, and their imports must neither rename nor use a default export.
"""

import posixpath
import re
from collections.abc import Mapping
from typing import Final

COMBINED: Final = "core/combined.js"
"""Name of the result. It is in a folder like the modules with `import()`, so that their relative paths stay valid."""
_MAIN: Final = "main.js"
_VENDOR: Final = "vendor/"
"""Folder of the minified libraries. They stay separate, because their top-level names are not unique."""
_IMPORT: Final = re.compile(rb'^(import [^;"]+ from )"(\.[^"]+)";', re.MULTILINE)


def combine_first_modules(files: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return `files` with `COMBINED` instead of the main module and its static imports. The other modules import from it."""
    first = _list_in_order(files, _MAIN, [])
    result = {name: _rewrite_imports(name, data, first) if _is_own_module(name) else data for name, data in files.items()}
    result[COMBINED] = b"".join(b"// %b\n%b" % (name.encode(), result.pop(name)) for name in first)
    return result


def list_libraries(files: Mapping[str, bytes]) -> list[str]:
    return [name for name in files if name.startswith(_VENDOR) and name.endswith(".js")]


def _is_own_module(name: str) -> bool:
    return name.endswith(".js") and not name.startswith(_VENDOR)


def _resolve(module: str, relative: bytes) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(module), relative.decode()))


def _list_in_order(files: Mapping[str, bytes], module: str, listed: list[str]) -> list[str]:
    """Append a module to `listed` after all that it imports, which is the order of evaluation. Imports must have no cycle."""
    for _, relative in _IMPORT.findall(files[module]):
        imported = _resolve(module, relative)
        if _is_own_module(imported) and imported not in listed:
            _list_in_order(files, imported, listed)
    listed.append(module)
    return listed


def _rewrite_imports(module: str, code: bytes, first: list[str]) -> bytes:
    """Remove the imports between the `first` modules, and direct the imports of other modules to `COMBINED`."""

    def rewrite(statement: re.Match[bytes]) -> bytes:
        if _resolve(module, statement[2]) not in first:
            return statement[0]
        return b"\n" * statement[0].count(b"\n") if module in first else b'%b"../%b";' % (statement[1], COMBINED.encode())

    return _IMPORT.sub(rewrite, code)
