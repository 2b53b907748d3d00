"""One thought per line: style rules for the source that ruff cannot check."""

import ast
from collections.abc import Iterator

import pytest

from tests.framework.paths import ROOT


def list_violations(source: str) -> Iterator[str]:
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.IfExp() if any(isinstance(inner, ast.IfExp) for inner in ast.walk(node) if inner is not node):
                yield f"{node.lineno}: nested conditional expression; use an if statement, or name the inner value"
            case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
                is_swap = set(map(ast.unparse, targets)) == set(map(ast.unparse, values))
                if not is_swap:
                    yield f"{node.lineno}: packed assignment; write one statement for each target"


def test_source_has_one_thought_per_line() -> None:
    paths = sorted(ROOT.glob("src/**/*.py"))
    assert paths
    assert [f"{path}:{violation}" for path in paths for violation in list_violations(path.read_text())] == []


@pytest.mark.parametrize(
    "source", ["a, b = x, y", "old, self.a = self.a, []", "a if b else c if d else e", "f(a if b else c) if d else e"]
)
def test_style_check_reports_packed_and_nested_code(source: str) -> None:
    assert len(list(list_violations(source))) == 1


@pytest.mark.parametrize("source", ["a, b = b, a", "a, b = pair", "f(a if b else c, d if e else g)"])
def test_style_check_allows_swaps_and_simple_code(source: str) -> None:
    assert not list(list_violations(source))
