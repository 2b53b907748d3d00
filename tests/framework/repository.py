"""Locked dependencies and imports of this repository."""

import ast
import re
import sys
from pathlib import Path

from tests.framework.paths import ROOT


def normalize(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def read_lock(name: str) -> dict[str, str]:
    """Return the version of each package in a lock file."""
    pins = re.findall(r"^([^#\s=]+)==([^\s;]+)", (ROOT / f"requirements/{name}.lock").read_text(), re.MULTILINE)
    return {normalize(package): version for package, version in pins}


def list_imports(path: Path) -> set[str]:
    """Return the top-level packages that a file imports, without the standard library and our own."""
    imported: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            imported |= {alias.name.split(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and not node.level and node.module:
            imported.add(node.module.split(".")[0])
    return imported - sys.stdlib_module_names - {"discovery", "_typeshed"}
