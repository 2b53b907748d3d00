"""Pages, docstrings and comments name only files and headings that exist, and use ordinary words."""

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from discovery import __version__
from tests.framework.paths import ROOT

from .pages import CREDENTIALS_PAGE, DOCS, RECOVERY_PAGE, read_commands

_DIRECTORIES = ("src", "tests", "scripts", "benchmarks", "docs", "examples", "packaging", "config", "monitoring")
_FILES = [
    path
    for directory in _DIRECTORIES
    for path in sorted((ROOT / directory).rglob("*"))
    if not {"__pycache__", "node_modules"} & set(path.relative_to(ROOT).parts)
]
_PAGES = [*ROOT.glob("*.md"), *(path for path in _FILES if path.suffix == ".md")]
_SOURCES = [path for path in _FILES if path.suffix == ".py" and path.is_relative_to(ROOT / "src")]
_OTHER_TEXTS = [
    path
    for path in (*_FILES, *ROOT.glob(".github/**/*.yml"))
    if path.is_file() and path.suffix in ("", ".py", ".js", ".sh", ".hcl", ".yml", ".yaml", ".txt", ".toml", ".service")
    if path != Path(__file__)
]
_PACKAGES = "|".join(path.name for path in (ROOT / "src/discovery").iterdir() if (path / "__init__.py").exists())

_MODULE_PATH = re.compile(r"`((?:[\w-]+/)*\w+\.py)`")
_DIRECTORY_PATH = re.compile(rf"`((?:{_PACKAGES}|src|tests|scripts|benchmarks)/(?:[a-z0-9_]+/)*)`")
_SCRIPT_PATH = re.compile(r"`(scripts/[\w/-]+)[` ]")
_DOTTED_NAME = re.compile(rf"`((?:{_PACKAGES})(?:\.[a-z_]+)+)(?:\.[A-Z]\w*)*`")
_PAGE_PATH = re.compile(r"(?<![\w./-])docs/([\w/-]+\.md)(?:#([\w-]+))?")
_NAMED_SECTION = re.compile(r'\\?"([A-Z][^"\n\\]*)\\?" (?:in|of) docs/([\w/-]+\.md)')
_LINK = re.compile(r"\]\(([\w./-]*)(?:#([\w-]+))?\)")
_UNUSUAL_WORDS = re.compile(r"\b(?:the\s+present|at\s+present|also\s+if|for\s+ever)\b", re.IGNORECASE)
_RELEASE = re.compile(r"(?<![\d.])(?<!measured version )0\.([1-9]\d*)\.0(?!\.?\d)")
"""A figure must say on which release it was measured, so that phrase is allowed."""
_COMMIT = re.compile(r"(?<![\w-])(?=\d*[a-f])(?=[a-f]*\d)[0-9a-f]{8,10}(?![\w-])")
_PAGES_ABOUT_THE_PAST = {"CHANGELOG.md", "SECURITY.md", "upgrade.md", "formats.md"}
_EXAMPLES = {"app.py", "commands/auth_method.py"}
"""Names of files that a reader might write."""


@cache
def list_path_endings() -> set[str]:
    """Return each path with all its shorter endings, such as `raft/core.py` and `core.py`. Texts may use any of them."""
    paths = (path.relative_to(ROOT).parts for path in _FILES)
    return {*_DIRECTORIES, *_EXAMPLES, *("/".join(parts[start:]) for parts in paths for start in range(len(parts)))}


@cache
def list_anchors(page: Path) -> set[str]:
    text = re.sub(r"(?ms)^ *```.*?^ *```$", "", page.read_text())
    headings = (re.sub(r"\]\(.*?\)", "", heading) for heading in re.findall(r"(?m)^#+ (.*)", text))
    return {*map(format_anchor, headings), *re.findall(r"\{ #([\w-]+) \}", text)}


def format_anchor(heading: str) -> str:
    return re.sub(r"[^\w-]", "", heading.lower().replace(" ", "-"))


def is_module_or_member(name: str) -> bool:
    """Return whether `name`, such as `raft.core`, is a module, or a module followed by a word that occurs in that module."""
    path = name.replace(".", "/")
    if {path, f"{path}.py"} & list_path_endings():
        return True
    module, _, member = path.rpartition("/")
    files = (file for file in _SOURCES if file.as_posix().endswith((f"/{module}.py", f"/{module}/__init__.py")))
    return any(re.search(rf"\b{member}\b", file.read_text()) for file in files)


def list_missing_code(text: str) -> Iterator[str]:
    """Yield the modules, directories and scripts that `text` names, and that do not exist."""
    for pattern in (_MODULE_PATH, _DIRECTORY_PATH, _SCRIPT_PATH):
        yield from (path for path in pattern.findall(text) if path.rstrip("/") not in list_path_endings())
    for name in _DOTTED_NAME.findall(text):
        # A name with one dot, such as `acl.enabled`, is usually a key of the configuration. Metrics and files begin with "raft".
        if name.count(".") > 1 and not name.startswith("raft.") and not is_key_or_module(name):
            yield name


def is_key_or_module(name: str) -> bool:
    return f"`{name}`" in (DOCS / "reference/configuration.md").read_text() or is_module_or_member(name)


def list_missing_pages(text: str, page: Path | None = None) -> Iterator[str]:
    """Yield the pages and anchors that `text` names, and that do not exist. With `page`, also examine its links."""
    targets = [(DOCS / name, anchor) for name, anchor in _PAGE_PATH.findall(text)]
    targets += [(DOCS / name, format_anchor(heading)) for heading, name in _NAMED_SECTION.findall(text)]
    if page is not None:
        targets += [((page.parent / path).resolve() if path else page, anchor) for path, anchor in _LINK.findall(text)]
    for target, anchor in targets:
        if not target.exists() or (anchor and anchor not in list_anchors(target)):
            yield f"{target.name}#{anchor}".removesuffix("#")


def test_texts_name_only_code_that_exists() -> None:
    # The changelog describes earlier releases, with the names that they had.
    files = [file for file in (*_PAGES, *_SOURCES) if file.name != "CHANGELOG.md"]
    assert [f"{file.relative_to(ROOT)}: {name}" for file in files for name in list_missing_code(file.read_text())] == []


def test_texts_name_only_pages_and_anchors_that_exist() -> None:
    assert [
        f"{file.relative_to(ROOT)}: {name}"
        for file in (*_PAGES, *_OTHER_TEXTS)
        for name in list_missing_pages(file.read_text(errors="replace"), file if file.suffix == ".md" else None)
    ] == []


def test_texts_use_ordinary_words() -> None:
    """Write "the current", "currently", "even if" or "including when", and "forever"."""
    files = (*_PAGES, *_SOURCES)
    assert [f"{file.relative_to(ROOT)}: {words}" for file in files for words in _UNUSUAL_WORDS.findall(file.read_text())] == []


def list_mentions_of_the_past(text: str) -> list[str]:
    """Return the earlier releases and the commit hashes that `text` names."""
    minor = int(__version__.split(".")[1])
    return [*(found[0] for found in _RELEASE.finditer(text) if int(found[1]) < minor), *_COMMIT.findall(text)]


def test_pages_name_no_earlier_release_or_commit() -> None:
    pages = [page for page in _PAGES if page.name not in _PAGES_ABOUT_THE_PAST]
    assert [f"{page.relative_to(ROOT)}: {name}" for page in pages for name in list_mentions_of_the_past(page.read_text())] == []


def test_earlier_release_and_commit_are_found() -> None:
    text = f"Since 0.3.0 (4580a23f), but not {__version__}, 10.0.1.0, 10000000 or ba8c1da9-0000."
    assert list_mentions_of_the_past(text) == ["0.3.0", "4580a23f"]


@pytest.mark.parametrize("name", ["raft/missing.py", "server/missing/", "scripts/missing", "server.leader.missing_module"])
def test_name_of_missing_code_is_found(name: str) -> None:
    assert list(list_missing_code(f"See `{name}`, `raft/core.py` and `server.leader.autopilot`.")) == [name]


@pytest.mark.parametrize("name", ["missing.md", "architecture.md#missing"])
def test_name_of_missing_page_is_found(name: str) -> None:
    assert list(list_missing_pages(f"See docs/contributing/{name} and docs/contributing/architecture.md#features.")) == [name]
    assert list(list_missing_pages(f"See [this]({name}) and [that](#terms).", DOCS / "contributing/architecture.md")) == [name]


def test_message_that_names_a_missing_section_is_found() -> None:
    text = 'See "Terms" in docs/contributing/architecture.md, and "No such section" in docs/contributing/architecture.md.'
    assert list(list_missing_pages(text)) == ["architecture.md#no-such-section"]


@pytest.mark.parametrize("runbook", [CREDENTIALS_PAGE, RECOVERY_PAGE], ids=lambda page: page.stem)
def test_runbook_repeats_the_functions_that_it_calls(runbook: Path) -> None:
    """An operator follows that page months after the set-up, in a new shell."""
    commands = read_commands(runbook.read_text())
    assert commands.startswith(". operator/env.sh\n")
    others = [read_commands(page.read_text()) for page in DOCS.glob("operations/*.md")]
    others += [path.read_text() for path in Path(__file__).parent.glob("*.sh")]
    # `read_commands` adds the function that compares the output.
    for name in set(re.findall(r"(?m)^(\w+)\(\) \{$", "\n".join(others))) - {"expect_output"}:
        if re.search(rf"(?m)(?:^|[;&|'(]) *{name}(?![\w:-])", commands):
            assert f"{name}() {{" in commands


def test_code_blocks_cause_no_outage_and_recoveries_delete_nothing() -> None:
    """Such commands belong in the page's scenario."""
    found: list[tuple[str, str, str]] = []
    for page in _PAGES:
        for section in re.split(r"(?m)^##+ ", page.read_text()):
            heading = section.partition("\n")[0]
            forbidden = r"\bpoweroff\b|\brm .*/var/lib/"
            # The introduction of a page may set up sample data.
            if not heading.startswith("# ") and re.search(r"(?i)recover|restor|undo|roll back|\blos[est]\b|damage", heading):
                forbidden += r"|\brm |\bkv (?:put|delete) "
            for block in re.findall(r"(?s)```.*?```", section):
                found += [(page.name, heading, command) for command in re.findall(forbidden, block)]
    assert found == []
