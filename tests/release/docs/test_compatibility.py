"""What docs/reference/compatibility.md lists as missing does not exist. The tests find these claims by their wording."""

import re
from collections.abc import Iterator
from fnmatch import fnmatch
from typing import Final

from discovery.__main__ import load_schema
from discovery.cli.main import iterate_commands
from discovery.config.schema import Effect, known_keys
from tests.unit.http.conftest import ROUTES

from .pages import DOCS

ROWS: Final = [
    (cells[0], cells[-1])
    for line in (DOCS / "reference/compatibility.md").read_text().splitlines()
    if line.startswith("| ") and (cells := line.strip("| ").split(" | "))
]
"""Subject and exceptions of each row."""


def list_terms(text: str) -> Iterator[str]:
    """Yield the terms in backticks, with braces expanded and `…` as a wildcard."""
    for term in re.findall(r"`([^`]+)`", text.replace("…", "*")):
        start, choices, end = re.split(r"\{(.*)\}", term) if "{" in term else (term, "", "")
        yield from (start + choice + end for choice in choices.split(","))


def list_denied(text: str) -> list[str]:
    """Return the terms of the sentences that begin with "no". Terms in parentheses are alternatives that exist."""
    sentences = re.split(r"[.;] ", re.sub(r"\(.*?\)", "", text))
    return [term for sentence in sentences if sentence.lower().startswith("no `") for term in list_terms(sentence)]


def test_keys_listed_without_effect_have_none() -> None:
    names = [term for subject, text in ROWS if text.startswith("No effect, warning") for term in list_terms(subject)]
    assert len(names) > 20
    for name in names:
        effects = {key.effect for path, key in known_keys().items() if fnmatch(path, name) or fnmatch(path, f"{name}.*")}
        assert effects in ({Effect.NONE}, {Effect.ENTERPRISE}), name


def test_endpoints_listed_as_missing_have_no_route() -> None:
    paths = [term for subject, text in ROWS if re.match(r"(not available: )?404", text) for term in list_terms(subject)]
    paths += [term for _, text in ROWS for term in list_denied(text) if term.startswith("/")]
    assert len(paths) > 5
    patterns = [f"{path}*" if path.startswith("/") else f"/v1/{path}*" for path in paths]
    assert [route.path for route in ROUTES if any(fnmatch(route.path, pattern) for pattern in patterns)] == []


def test_commands_and_flags_listed_as_missing_do_not_exist() -> None:
    existing: dict[str, set[str]] = {}
    for words, definition in iterate_commands(load_schema):
        if words:
            flags = {f"-{flag.name}" for flag in getattr(definition, "flags", ())}
            existing.setdefault(words[0], set()).update(flags, {" ".join(words), " ".join(words[1:])})
    commands = [(term.split()[0], text) for subject, text in ROWS for term in list_terms(subject)]
    claims = [(command, term) for command, text in commands if command in existing for term in list_denied(text)]
    assert {"acl", "troubleshoot"} <= {command for command, _ in claims}
    assert [(command, term) for command, term in claims if any(fnmatch(name, term) for name in existing[command])] == []
