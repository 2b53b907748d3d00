"""What docs/operations/upgrade.md and the changelog tell operators."""

import re

from tests.framework.paths import ROOT
from tests.framework.schema import SCHEMA
from tests.release.docs.pages import DOCS


def test_page_names_each_feature_that_ends_the_rollback() -> None:
    section = (DOCS / "operations/upgrade.md").read_text().split("### Features that end the rollback\n")[1].split("\n#")[0]
    listed = dict(re.findall(r"(?m)^\| `(\w+)` \| (\d+) \|", section))
    lasting = {name: each for name, each in SCHEMA.capabilities.items() if not each.disposable}
    assert listed.keys() == lasting.keys()
    for name, tag in listed.items():
        assert SCHEMA.commands[int(tag)] is lasting[name].commands[0], name


def test_links_of_changelog_have_a_target() -> None:
    for path, anchor in re.findall(r"\]\(([^):#]+)#?([^)]*)\)", (ROOT / "CHANGELOG.md").read_text()):
        headings = re.findall(r"(?m)^#+ (.*)", (ROOT / path).read_text())
        anchors = [re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings]
        assert anchor in ("", *anchors), (path, anchor)
