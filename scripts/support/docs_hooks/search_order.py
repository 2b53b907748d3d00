"""MkDocs hook that makes the search list the guide of a task first. tests/release/docs/searches.txt has the expected results."""

from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.pages import Page

_LOW_WEIGHT = 0.1
_LOW_PAGES = (
    "reference/http/",
    "reference/cli",
    "reference/configuration",
    "reference/metrics",
    "reference/alerts",
    "contributing/",
)
"""Path prefixes of pages whose many short headings would otherwise match almost every query."""
_IGNORE_SHORT_PREFIXES = r"""
{
  const search = lunr.Index.prototype.search;
  lunr.Index.prototype.search = function (query) {
    const words = query.split(" ").filter((word) => lunr.stopWordFilter(word.toLowerCase().replace(/^\+|\*$/g, "")));
    return search.call(this, words.map((word) => word.replace(/^(\w\w)\*$/, "$1")).join(" ") || query);
  };
}
"""
"""The theme searches for each word as a prefix, so the "a" in "create a token" would match "agent", and "CA" would match
"catalog". Drop stop words, and match other two-letter words exactly."""
_SEPARATE_EDGES = r"""
lunr.TokenSet.prototype.toString = function () {
  return this._str || JSON.stringify([this.final, Object.keys(this.edges).sort().map((label) => [label, this.edges[label].id])]);
};
"""
"""lunr, the search library, merges the nodes of its word graph for which this function returns the same text. Its own version
joins labels and IDs without a separator, so it confuses nodes whose labels are digits. The graph then has words that no page
contains, and a search that matches such a word fails."""


def on_page_markdown(markdown: str, page: Page, **_context: object) -> str:
    if page.file.src_uri.startswith(_LOW_PAGES):
        page.meta["search"] = {"boost": _LOW_WEIGHT}
    return markdown


def on_post_build(config: MkDocsConfig) -> None:
    (worker,) = Path(config.site_dir).glob("assets/javascripts/workers/search.*.js")
    worker.write_bytes(worker.read_bytes() + (_IGNORE_SHORT_PREFIXES + _SEPARATE_EDGES).encode())
