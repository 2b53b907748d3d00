"""Addresses and filters for generated names."""

import base64
import random

import pytest
from playwright.sync_api import expect

from tests.framework.agents import Agent
from tests.framework.features.ui.example import instance, register
from tests.framework.plugins.tiers import split_cases

from .browser import Tab

_PIECES = [
    "/",
    "/",
    "//",
    ".",
    "..",
    "~~",
    "%",
    "%2F",
    "%zz",
    "?",
    "#",
    "+",
    "&",
    " ",
    "\\",
    '"',
    "é",
    "😀",
    "edit",
    "create",
    "a",
]
_KNOWN = ["/api/orders", "a//b", "a/", "~~%"]


def open_and_reload(tab: Tab, *texts: str) -> None:
    """Follow the first row, and require the same page before and after a reload."""
    tab.page.locator(".row a.name").first.click(position={"x": 2, "y": 8})
    tab.expect_text(*texts)
    tab.page.reload()
    tab.expect_text(*texts)


def check_name(tab: Tab, agent: Agent, name: str, mark: str) -> None:
    row = instance(name, group=name)
    row["Service"] |= {"ID": name, "Tags": [mark]}
    row["Checks"][0]["ServiceID"] = name
    register(agent, row)
    tab.open(agent, f"dc1/services?filter=tag:{mark}")
    open_and_reload(tab, f"{name}: the only instance is passing.")
    open_and_reload(tab, f"{name} on {name}-01 is passing.")
    agent.http("PUT", "/v1/catalog/deregister", {"Node": row["Node"]})
    name = f"k{name}" if name.startswith("/") else name  # No key begins with a slash.
    agent.http("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": name, "Value": base64.b64encode(f"<{mark}>".encode()).decode()}}])
    tab.open(agent, f"dc1/kv?filter=<{mark}>")
    open_and_reload(tab, f"{len(mark) + 2} bytes")
    expect(tab.sentence).to_have_text(name)
    agent.http("PUT", "/v1/txn", [{"KV": {"Verb": "delete", "Key": name}}])


@pytest.mark.parametrize("name", split_cases(short=_KNOWN[:1], long=_KNOWN[1:]))
def test_pages_of_awkward_names_survive_a_reload(tab: Tab, agent: Agent, name: str) -> None:
    tab.expected_failures = ["404"]
    check_name(tab, agent, name, f"known-{_KNOWN.index(name)}")


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
def test_pages_of_generated_names_survive_a_reload(tab: Tab, agent: Agent, seed: int) -> None:
    tab.expected_failures = ["404"]
    rng = random.Random(seed)
    name = "".join(rng.choices(_PIECES, k=rng.randint(1, 5))).strip() or "a"
    # The API accepts no new name with the part `.` or `..`.
    check_name(tab, agent, "/".join("..." if part in (".", "..") else part for part in name.split("/")), f"seed-{seed}")


def test_field_in_a_filter_matches_the_whole_value(tab: Tab, agent: Agent) -> None:
    for number, tag in enumerate(("prod", "non-prod", "eu west", 'a"b\\')):
        row = instance(f"whole-{number}", status="critical" if number == 1 else "passing")
        row["Service"] |= {"Tags": [tag], "Meta": {"v": "1" * (number + 1)}}
        register(agent, row)
    tab.open(agent, "dc1/services?sort=name")
    cases = {"tag:prod": "0", 'tag:"EU west"': "2", "status:down": "1", "-tag:prod": "123", "meta:v=11": "1", "prod": "01"}
    for term, numbers in (cases | {"meta:v": "0123", r'tag:"a\"b\\"': "3"}).items():
        tab.page.get_by_role("searchbox").fill(f"whole- {term}")
        expect(tab.names).to_have_text([f"whole-{number}" for number in numbers])


@pytest.mark.long
def test_quotes_may_enclose_only_the_value_of_metadata(tab: Tab, agent: Agent) -> None:
    for number, team in enumerate(("a b", "a")):
        row = instance(f"quoted-{number}")
        row["Service"] |= {"Meta": {"team": team}}
        register(agent, row)
    tab.open(agent, "dc1/services?sort=name")
    for term, number in (('meta:team="a b"', 0), ('-meta:team="a b"', 1), ('meta:"team=a b"', 0), ('meta:team="a"', 1)):
        tab.page.get_by_role("searchbox").fill(f"quoted- {term}")
        expect(tab.names).to_have_text([f"quoted-{number}"])


@pytest.mark.long
def test_long_selection_survives_a_reload(tab: Tab, agent: Agent) -> None:
    rows = [instance(f"many-selected-{number:060}", group="selected") for number in range(40)]
    register(agent, *rows)
    tab.open(agent, "dc1/services?filter=many-selected")
    expect(tab.names.first).to_be_visible()
    tab.press("a")
    tab.expect_text("40 selected")
    tab.page.reload()
    tab.expect_text("40 selected")
    assert "selected=" not in tab.page.url
    agent.http("PUT", "/v1/catalog/deregister", {"Node": "selected-01"})
