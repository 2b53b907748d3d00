"""No message advises a step that can lose data without saying so."""

import ast
import re
from collections.abc import Iterator

import pytest

from tests.framework.paths import SOURCE

RISKY_STEP = re.compile(
    r"""["`](discovery[ ])?(operator[ ]recover|range[ ]recover|operator[ ]state[ ]repair|snapshot[ ]restore(?![ ]-(only|key)))
    | \b(delete|remove|empty)([ ](an|the|its|this|their|all|in))*[ ](data_dir|data[ ]director|directory[ ]raft|raft\.db)
    | \bmove\b[^.;:]{0,40}\baway\b
    | \brestore\b[^.;:]{0,20}\bbackup
    | \bwith[ ]"?(discovery[ ])?force-leave""",
    re.IGNORECASE | re.VERBOSE,
)
WARNING = re.compile(r"\bloses?\b|\b(is|are|be) lost\b(?! for good)", re.IGNORECASE)
HARMLESS = {
    "agent was renamed, and joins when": "The node and its sessions no longer have the former name.",
    "leave out or move away the wrong one": "The directory is from another cluster, and is kept.",
    "move these away": "The files are none of ours.",
    "move the file on the machine away": "The step before it copies the edit, and the file is kept.",
    "snapshot restore backup.snap": "This is an example of the syntax.",
    "has failed: restart it, or remove it with force-leave": "The cluster does not exist yet.",
    "Run it once for each new server": "The server is new.",
    "This command cannot move a secondary datacenter": "The target of a migration is new.",
    "expected 3.5 or later. Upgrade it": "The target of a migration is new.",
}
"""Parts of messages whose step loses nothing, with the reason."""


def list_texts(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.JoinedStr):
        yield "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in node.values)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    else:
        for child in ast.iter_child_nodes(node):
            yield from list_texts(child)


def find_silent_advice(source: str) -> Iterator[str]:
    """Yield the texts of each statement that has a risky step and no warning. Docstrings are not messages."""
    for node in ast.walk(ast.parse(source)):
        is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
        if isinstance(node, ast.Expr | ast.Assign | ast.AnnAssign | ast.AugAssign | ast.Return | ast.Raise) and not is_docstring:
            text = "; ".join(list_texts(node))
            if RISKY_STEP.search(text) and not WARNING.search(text):
                yield text


@pytest.mark.parametrize(
    "advice",
    [
        "delete the data directory",
        "start it with an empty data_dir",
        "move the directory {name} away",
        'if the servers are lost for good, run "discovery range recover -all"',
        "Restore it from a backup",
    ],
)
def test_advice_needs_a_warning(advice: str) -> None:
    assert list(find_silent_advice(f"raise Error(f{advice!r})"))
    assert not list(find_silent_advice(f"log.error(f{advice!r}, extra=fields(caution='that loses writes'))"))


def test_messages_say_that_their_advice_can_lose_data() -> None:
    found = [text for path in SOURCE.rglob("*.py") for text in find_silent_advice(path.read_text())]
    assert [text for text in found if not any(part in text for part in HARMLESS)] == []
    assert [part for part in HARMLESS if not any(part in text for text in found)] == []
