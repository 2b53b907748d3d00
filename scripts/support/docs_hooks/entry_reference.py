"""MkDocs hook that generates the tables of unsupported fields in `docs/mesh/config-entries.md`."""

import re
from collections.abc import Iterator

from discovery.validation.unsupported_fields import GAPS, REGISTRATIONS, Effect

_PLACEHOLDER = re.compile(r"<!-- unsupported fields: (refused|without effect) -->")


def on_page_markdown(markdown: str, **_context: object) -> str:
    return _PLACEHOLDER.sub(lambda placeholder: "\n".join(_format_table(is_refused=placeholder[1] == "refused")), markdown)


def _format_table(*, is_refused: bool) -> Iterator[str]:
    yield f"| field | in | {'if it is stored' if is_refused else 'reason'} |\n|---|---|---|"
    rows: dict[tuple[str, str], list[str]] = {}
    for gap in GAPS:
        if is_refused == (gap.effect is not Effect.NONE):
            field = f"`{gap.path}`" + (f" ({gap.condition})" if gap.condition else "")
            rows.setdefault((field, gap.effect.value if is_refused else gap.reason), []).extend(gap.owners)
    for (field, text), owners in rows.items():
        yield f"| {field} | {_format_owners(owners)} | {text} |"


def _format_owners(owners: list[str]) -> str:
    if set(owners) == set(REGISTRATIONS):
        return "a registration"
    return ", ".join(f"the registration of a {each}" if each in REGISTRATIONS else f"`{each}`" for each in owners)
