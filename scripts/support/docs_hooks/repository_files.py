"""MkDocs hook that publishes the files outside `docs/` to which pages link, so that the links work in both places."""

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

_LINK = re.compile(r"\]\(\.\./([^)#]+)(?:#[^)]*)?\)")
"""The site omits the anchor of a link, because the copies are plain text."""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    root = Path(config.docs_dir).parent
    for path in {path for page in files.documentation_pages() for path in _LINK.findall(page.content_string)}:
        # MkDocs reports the link to anything else, with its page.
        if (root / path).is_file():
            files.append(File.generated(config, _find_site_path(path), abs_src_path=str(root / path)))
    return files


def on_page_markdown(markdown: str, **_context: object) -> str:
    return _LINK.sub(lambda link: f"]({_find_site_path(link[1])})", markdown)


def _find_site_path(path: str) -> str:
    """Return the path of the copy. Markdown becomes plain text, because its own links are relative to the repository."""
    return "files/" + re.sub(r"\.md$", ".txt", path)
