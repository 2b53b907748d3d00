"""Markdown that renders the same on the site and on GitHub."""

import html
import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from discovery.model.settings.value_types import ValueType

_MARKUP_OR_CODE = re.compile(r"(`+.*?`+)|[<|*\[]")
_TYPE_NAMES = {
    ValueType.BOOL: "boolean",
    ValueType.INT: "integer",
    ValueType.FLOAT: "number",
    ValueType.TEXT: "string",
    ValueType.TEXTS: "list of strings",
    ValueType.HOSTS: "list of hosts",
    ValueType.MAP: "map of strings",
    ValueType.HEADERS: "map of lists of strings",
    ValueType.URL: "URL",
    ValueType.DURATION_TEXT: "duration",
    ValueType.DURATIONS: "map of durations",
    ValueType.OBJECT: "block",
    ValueType.OBJECTS: "list of blocks",
    ValueType.SERVICES: "list of blocks",
    ValueType.CHECKS: "list of blocks",
}
"""Names of the types whose own name is not clear to operators."""


class Part(NamedTuple):
    """Generated text of a page."""

    page: str
    """Path relative to `docs/reference/`."""
    name: str
    """Name in the page's marker."""
    blocks: Iterable[str]
    """Headings, paragraphs, lists and tables."""


def format_table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = (f"| {' | '.join(row)} |" for row in (head, ["---"] * len(head), *rows))
    return "\n".join(re.sub(r"`(.+?)`", _protect_pipes, line) for line in lines)


def _protect_pipes(code: re.Match[str]) -> str:
    """Return a code span as HTML if it contains a pipe. GitHub would end the cell there, and MkDocs would show a backslash."""
    return f"<code>{html.escape(code[1]).replace('|', '&#124;')}</code>" if "|" in code[1] else code[0]


def format_code(names: Iterable[str]) -> str:
    """Return the names as code spans, separated by commas."""
    return ", ".join(f"`{name}`" for name in names)


def format_link(heading: str, text: str = "") -> str:
    """Return a link to a heading on the same page. By default, the link shows the heading."""
    anchor = re.sub(r"[^\w-]", "", heading.lower().replace(" ", "-"))
    return f"[{text or heading}](#{anchor})"


def format_value_type(value_type: ValueType) -> str:
    return _TYPE_NAMES.get(value_type, value_type.name.lower())


def escape(text: str) -> str:
    """Replace the characters outside code spans that would start a tag, a table cell, an emphasis or a link."""
    return _MARKUP_OR_CODE.sub(lambda found: found[1] or f"&#{ord(found[0])};", text)
