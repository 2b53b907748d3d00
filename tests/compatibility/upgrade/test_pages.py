"""What docs/operations/upgrade.md and the changelog tell operators."""

import re

from tests.framework.paths import ROOT
from tests.framework.schema import SCHEMA
from tests.release.docs.pages import DOCS


def test_page_names_each_feature_that_ends_the_rollback() -> None:
    (sentence,) = re.findall(r"\*one-way\s+features\*\s+are\s(.*?)\.\s", (DOCS / "operations/upgrade.md").read_text(), re.DOTALL)
    assert set(re.findall(r"`(\w+)`", sentence)) == {name for name, each in SCHEMA.capabilities.items() if not each.disposable}


def test_links_of_changelog_have_a_target() -> None:
    for path, anchor in re.findall(r"\]\(([^):#]+)#?([^)]*)\)", (ROOT / "CHANGELOG.md").read_text()):
        headings = re.findall(r"(?m)^#+ (.*)", (ROOT / path).read_text())
        anchors = [re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings]
        assert anchor in ("", *anchors), (path, anchor)
