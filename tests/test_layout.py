"""Rules for the imports of tests, benchmarks and scripts."""

import ast
import re
from collections.abc import Iterator
from importlib.util import resolve_name

import pytest

from tests.framework.paths import ROOT


def list_imported_names(source: str, package: str) -> Iterator[str]:
    """Yield the absolute dotted name of everything that a module in `package` imports."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            module = resolve_name("." * node.level + (node.module or ""), package)
            yield from (f"{module}.{alias.name}" for alias in node.names)


def list_imports_of_tests(source: str, package: str) -> list[str]:
    # Parsing every file takes seconds, and most have this prefix only in the names of their functions.
    if not re.search(r"test_(?<!def test_)", source):
        return []
    return [name for name in list_imported_names(source, package) if name.startswith("tests.") and ".test_" in name]


@pytest.mark.parametrize(
    "source",
    [
        "import tests.a.test_b",
        "from tests.a.test_b import c",
        "from tests.a import test_b as b",
        "from . import test_b",
        "def test_c(): from ..test_b import c",
    ],
)
def test_each_form_of_importing_a_test_file_is_detected(source: str) -> None:
    assert list_imports_of_tests(source, "tests.a")


def test_no_file_imports_a_test_file() -> None:
    violations = []
    for directory in ("tests", "benchmarks", "scripts"):
        for path in sorted((ROOT / directory).rglob("*.py")):
            relative = path.relative_to(ROOT)
            names = list_imports_of_tests(path.read_text(), ".".join(relative.parent.parts))
            violations += [f"{relative} imports {name}" for name in names]
    assert not violations, "move these definitions to a helper module next to the tests, or to tests/framework"


@pytest.mark.parametrize("directory", ["tests/framework", "benchmarks"])
def test_framework_and_benchmarks_import_no_other_test_directory(directory: str) -> None:
    violations = []
    for path in sorted((ROOT / directory).rglob("*.py")):
        relative = path.relative_to(ROOT)
        for name in list_imported_names(path.read_text(), ".".join(relative.parent.parts)):
            if name.startswith("tests.") and not name.startswith("tests.framework."):
                violations.append(f"{relative} imports {name}")
    assert not violations, "move these definitions to tests/framework"
