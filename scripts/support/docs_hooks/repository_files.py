"""MkDocs hook that publishes the files outside `docs/` to which pages link, so that the links work in both places."""

import posixpath
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

_LINK = re.compile(r"\]\((\.\./[^)#]+)(?:#[^)]*)?\)")
"""The site omits the anchor of a link that leaves `docs/`, because the copies are plain text."""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    root = Path(config.docs_dir).parent
    pages = files.documentation_pages()
    for path in {_find_repository_path(page, link) for page in pages for link in _LINK.findall(page.content_string)}:
        # MkDocs reports a link to anything else, with its page.
        if path and (root / path).is_file():
            files.append(File.generated(config, _find_site_path(path), abs_src_path=str(root / path)))
    return files


def on_page_markdown(markdown: str, page: Page, **_context: object) -> str:
    def replace(link: re.Match[str]) -> str:
        path = _find_repository_path(page.file, link[1])
        return f"]({'../' * page.file.src_uri.count('/')}{_find_site_path(path)})" if path else link[0]

    return _LINK.sub(replace, markdown)


def _find_repository_path(page: File, link: str) -> str | None:
    """Return the link's target relative to the repository, or None if the target is in `docs/`."""
    target = posixpath.normpath(posixpath.join(posixpath.dirname(page.src_uri), link))
    return target.removeprefix("../") if target.startswith("../") else None


def _find_site_path(path: str) -> str:
    """Return the path of the copy. Markdown becomes plain text, because its own links are relative to the repository."""
    return "files/" + re.sub(r"\.md$", ".txt", path)
