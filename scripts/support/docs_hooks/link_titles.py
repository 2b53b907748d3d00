"""MkDocs hook that replaces a file name in the text of a link by the title of that page."""

import re

from mkdocs.structure.files import Files

_LINK = re.compile(r"\[`?(?:docs/)?([\w-]+\.md)`?\](?=\(\1[#)])")
_TITLE = re.compile(r"^# (.+)", re.MULTILINE)


def on_page_markdown(markdown: str, files: Files, **_context: object) -> str:
    def replace(link: re.Match[str]) -> str:
        page = files.get_file_from_path(link[1])
        title = _TITLE.search(page.content_string) if page else None
        # MkDocs reports the link to a missing page.
        return f"[{title[1]}]" if title else link[0]

    return _LINK.sub(replace, markdown)
