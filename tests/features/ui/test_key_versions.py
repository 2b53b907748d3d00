"""Earlier values of a key, rollback, line ends, and "What changed"."""

import base64
import json
import sqlite3
from contextlib import closing

import pytest
from playwright.sync_api import expect

from tests.framework.agents import Agent
from tests.framework.features.ui.example import instance, register
from tests.framework.features.ui.past import Past
from tests.framework.waiting import until

from .browser import Tab

_EDIT = """async (cases) => {
    const main = document.querySelector("script[type=module]").src;
    const { compareTexts, restoreLineEnds } = await import(new URL("keys/diff.js", main));
    const texts = cases.map(([old, draft]) => restoreLineEnds(old, draft));
    return texts.map((text, n) => [text, compareTexts(cases[n][0], text).changes]);
}"""


def wait_for_version(agent: Agent, key: str, value: bytes | None) -> None:
    """Wait until the history has the value."""
    expected = [value and base64.b64encode(value).decode()]
    until(
        lambda: [row["Value"] for row in agent.http("GET", f"/v1/history/kv?key={key}&limit=1")["Rows"]] == expected,
        "the version",
    )


def test_versions_show_differences_and_gaps(tab: Tab, past: Past) -> None:
    tab.open(past.agent, "dc1/kv/app/payments/pool/edit")
    rows = tab.page.locator(".key-versions li")
    expect(rows).to_contain_text(
        ["20current", "may be missing. The recording agent was stopped.", "written100", "written800", "first seen10"]
    )
    tab.tab_to(rows.filter(has_text="written800").get_by_role("button"))
    tab.press("Enter")
    expect(tab.page.locator(".deleted, .added")).to_have_text(["10", "800"])
    tab.page.reload()
    expect(tab.page.locator(".deleted, .added")).to_have_text(["10", "800"])
    tab.check_accessibility()
    tab.open(past.agent, "dc1/kv/jobs/export/lock/edit")
    tab.expect_text("does not record this key", 'kv_prefixes = ["jobs/export/"]')


def test_deleted_binary_value_is_restored_exactly_despite_conflict(tab: Tab, past: Past) -> None:
    tab.expected_failures = ["404"]
    agent, key, value, flags = past.agent, "infra/restored", b"\x00\xff\r\n", 2**64 - 1
    for each in (*(str(number).encode() for number in range(20)), value):
        agent.put(f"{key}?flags={flags}", each)
        wait_for_version(agent, key, each)
    agent.http("DELETE", f"/v1/kv/{key}")
    wait_for_version(agent, key, None)
    tab.open(agent, f"dc1/kv/{key}/edit")
    versions = tab.page.locator("button.version")
    tab.page.get_by_role("link", name="Older versions").click()
    expect(versions).to_contain_text(["written1", "created0"])
    tab.page.go_back()
    expect(versions).to_have_count(20)
    versions.first.click()
    tab.activate("Restore the deleted value")
    tab.expect_text(f"The key is created again, with flags {flags}", "00 ff 0d 0a")
    session = agent.http("PUT", "/v1/session/create", {"Node": "web-01", "NodeChecks": [], "Checks": []})["ID"]
    agent.put(f"{key}?acquire={session}", b"theirs")
    tab.activate("Roll back")
    tab.expect_text("another client has written", f"The flags change from 0 to {flags}.", "holds the lock, and keeps it")
    assert agent.get(key) == b"theirs"
    tab.activate("Overwrite")
    agent.wait_for_value(key, value)
    (entry,) = agent.http("GET", f"/v1/kv/{key}")
    assert (entry["Flags"], entry["Session"]) == (flags, session)


def test_deletion_after_a_lost_version_offers_no_value(tab: Tab, past: Past) -> None:
    tab.expected_failures = ["404"]
    agent, key = past.agent, "infra/skipped"
    for value in (b"old", b"lost", None):
        agent.http("PUT" if value else "DELETE", f"/v1/kv/{key}", value)
        wait_for_version(agent, key, value)
    with closing(sqlite3.connect(agent.data_dir / "history.db", timeout=60)) as connection, connection:
        connection.execute("DELETE FROM kv WHERE key = ? AND value = ?", [key, b"lost"])
    tab.open(agent, f"dc1/kv/{key}/edit")
    expect(tab.page.locator(".key-versions li")).to_contain_text(["deleted", "versions may be missing", "createdold"])
    tab.page.locator("button.version").first.click()
    tab.expect_text("Its value is not known")
    expect(tab.page.get_by_role("button", name="Restore the deleted value")).to_have_count(0)


def test_any_two_versions_of_compact_json_differ_in_single_lines(tab: Tab, past: Past) -> None:
    agent, key = past.agent, "infra/compact"
    for size in (1, 2, 3):
        value = json.dumps({f"pool{number}": size if number == 200 else 0 for number in range(400)}).encode()
        agent.put(key, value)
        wait_for_version(agent, key, value)
    tab.open(agent, f"dc1/kv/{key}/edit")
    tab.page.locator("button.version").first.click()
    changed = tab.page.locator(".deleted, .added")
    expect(changed).to_have_text(['"pool200": 2,', '"pool200": 3,'])
    tab.page.get_by_label("Compare with").select_option(index=1)
    expect(changed).to_have_text(['"pool200": 1,', '"pool200": 3,'])


def test_deleted_directory_is_restored_without_overwriting_a_key(tab: Tab, past: Past) -> None:
    tab.expected_failures = ["404"]
    agent, values = past.agent, {"infra/tree/a": b"\x00\xff", "infra/tree/inner/b": b"2", "infra/tree/taken": b"3"}
    for key, value in values.items():
        agent.put(key, b"older")
        agent.put(f"{key}?flags={2**64 - 1}", value)
    agent.http("DELETE", "/v1/kv/infra/tree/?recurse")
    for key in values:
        wait_for_version(agent, key, None)
    tab.open(agent, "dc1/overview/history?table=deleted")
    # Other tests may have deleted keys just before, which then count as the same deletion.
    tab.page.locator(".deleted-keys li").first.get_by_role("button", name="Restore").click()
    expect(tab.dialog).to_contain_text("\n".join(values))
    agent.put("infra/tree/taken", b"theirs")
    tab.dialog.get_by_role("button", name="Restore").click()
    expect(tab.dialog).to_contain_text("infra/tree/taken exists again, and was not changed.")
    assert {key: agent.get(key) for key in values} == values | {"infra/tree/taken": b"theirs"}
    assert agent.http("GET", "/v1/kv/infra/tree/a")[0]["Flags"] == 2**64 - 1


def test_history_tab_and_versions_name_the_author(tab: Tab, past: Past) -> None:
    agent = past.agent
    agent.put("infra/authored", b"1")
    agent.http("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "authored"})
    for enable in ("true", "false"):
        agent.http("PUT", f"/v1/agent/maintenance?enable={enable}")
    tab.open(agent, "dc1/overview/history")
    for label, name in (
        ("Configuration and ACLs", "service-defaults authored"),
        ("Keys", "infra/authored"),
        ("Maintenance", "ended"),
    ):
        tab.page.get_by_label("Kinds of changes").get_by_role("link", name=label, exact=True).click()
        expect(tab.page.locator(".row.plain").filter(has_text=name).first).to_contain_text("through server-1")
    tab.check_accessibility()
    tab.open(agent, "dc1/kv/infra/authored/edit")
    tab.page.locator(".version").click()
    tab.expect_text("Changed through server-1.")


def test_editor_changes_only_bytes_of_edited_lines(tab: Tab, agent: Agent) -> None:
    agent.put("ends/mixed", "\ufeffa\r\nb\nc\rd\r\n".encode())
    tab.open(agent, "dc1/kv/ends/mixed/edit")
    tab.expect_text("text, BOM, CRLF, LF, CR", "enable the history")
    tab.press("e", "Control+Home", "x", "Control+Enter")
    expect(tab.page.locator(".deleted, .added")).to_have_count(2)
    tab.press("Enter")
    agent.wait_for_value("ends/mixed", "\ufeffxa\r\nb\nc\rd\r\n".encode())

    long = [f"{number}" + ("\r\n", "\n", "\r")[number % 3] for number in range(3000)]
    thinned = [line for number, line in enumerate(long) if number % 2]
    cases = [
        ("x\r\nx\nx\rz", "y\nx\nx\nz", "y\r\nx\nx\rz", 1),
        ("a\r\nb", "a\nb\nc", "a\r\nb\r\nc", 1),
        ("a\r\nb\r\n", "a\nb", "a\r\nb", 1),
        ("a\rb\nc", "a\n\nc", "a\r\r\nc", 1),
        ("\ufeffa\n", "b\n", "\ufeffb\n", 1),
        ("".join(long), "".join(f"{line.strip()}\n" for line in thinned), "".join(thinned), 1500),
    ]
    assert tab.page.evaluate(_EDIT, [list(case[:2]) for case in cases]) == [list(case[2:]) for case in cases]


def test_changes_show_health_first_and_open_bursts(tab: Tab, agent: Agent) -> None:
    register(agent, instance("burst", group="burst"))
    register(agent, instance("burst", 1, "critical", "disk is full", group="burst"))
    agent.http("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": f"burst/{number}"}} for number in range(27)])
    tab.open(agent, "dc1/services")
    expect(tab.page.locator(".changes").first).to_contain_text("burst on burst-01critical: disk is full")
    tab.page.get_by_role("button", name="27 keys under burst/ written").click()
    expect(tab.page.get_by_role("link", name="Key burst/")).to_have_count(27)
    tab.check_accessibility()
    agent.http("PUT", "/v1/catalog/deregister", {"Node": "burst-01"})


@pytest.mark.long
def test_all_kinds_of_changes_are_visible_on_a_phone(tab: Tab, past: Past) -> None:
    tab.page.set_viewport_size({"width": 360, "height": 700})
    tab.open(past.agent, "dc1/overview/history?table=deleted")
    expect(tab.page.get_by_role("link", name="Deleted keys")).to_be_in_viewport(ratio=0.99)
