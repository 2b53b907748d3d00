"""The page Keys."""

import json
import os
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor

from playwright.sync_api import expect

from tests.framework.agents import HTTP_PORT, Agent

from .browser import Tab

_MAX_FLAGS = 2**64 - 1


def review(tab: Tab, text: str) -> None:
    tab.press("e")
    tab.write(text)
    tab.press("Control+Enter")


def test_key_named_create_is_reviewed_and_saved_in_place(tab: Tab, agent: Agent) -> None:
    agent.put(f"create?flags={_MAX_FLAGS}", b"a\r\nb\rc\r\nd\nf")
    tab.open(agent, "dc1/kv/create/edit")
    expect(tab.page.locator("textarea")).to_have_count(0)
    review(tab, "ä\nb\nd\ne\nf")
    expect(tab.page.locator(".deleted")).to_have_text(["a", "c"])
    expect(tab.page.locator(".added")).to_have_text(["ä", "e"])
    tab.check_accessibility()
    tab.press("Enter")
    tab.expect_text("12 bytes", f"Flags {_MAX_FLAGS}")
    assert agent.get("create") == "ä\r\nb\rd\ne\r\nf".encode()
    assert tab.page.url.endswith("/kv/create/edit")


def test_concurrent_change_shows_both_versions(tab: Tab, agent: Agent) -> None:
    agent.put("shared/key", b"old")
    tab.open(agent, "dc1/kv/shared/key/edit")
    review(tab, "mine")
    agent.put("shared/key", b"theirs")
    tab.press("Enter")
    expect(tab.page.locator(".versions .lines")).to_contain_text(["theirs", "mine"])
    assert agent.get("shared/key") == b"theirs"
    tab.activate("Overwrite")
    agent.wait_for_value("shared/key", b"mine")


def test_new_key_survives_refused_navigation_and_is_copied(tab: Tab, agent: Agent) -> None:
    tab.open(agent, "dc1/kv")
    # Playwright dismisses the question whether to discard the text.
    tab.press("n", *"new/a b?", "Tab", *"hi", "Escape", "g", "s")
    tab.activate("Review")
    tab.press("Enter")
    tab.expect_text("2 bytes")
    assert agent.get("new/a%20b%3F") == b"hi"
    tab.press("y", "f", "Control+v")
    expect(tab.page.get_by_role("searchbox")).to_have_value("hi")


def test_directory_is_exported_duplicated_moved_and_deleted(tab: Tab, agent: Agent) -> None:
    tab.expected_failures = ["404"]
    agent.put(f"ops/one/a?flags={_MAX_FLAGS}", b"\x00\xff")
    agent.put("ops/one/b/c", b"")
    tab.open(agent, "dc1/kv/ops/one/")
    with tab.page.expect_download() as download:
        tab.activate("Export")
    exported = subprocess.check_output([*agent.program, "kv", "export", f"-http-addr={agent.address}:{HTTP_PORT}", "ops/one/"])
    assert json.loads(download.value.path().read_bytes()) == json.loads(exported)
    for verb, source, target in (("Duplicate", "ops/one", "ops/two"), ("Move", "ops/two", "ops/three")):
        tab.activate(verb)
        expect(tab.dialog.locator(".items")).to_have_text(f"{source}/a {source}/b/c")
        tab.fill("New name", target)
        tab.confirm(f"{verb} 2 keys")
    tab.activate("Move")
    tab.fill("New name", "ops/one")
    tab.press("Enter")
    tab.expect_text("ops/one/a already exists.")
    assert agent.get("ops/three/a") == b"\x00\xff"
    tab.press("Escape", "Delete")
    tab.confirm("Delete 2 keys")
    assert agent.http("GET", "/v1/kv/ops/?keys") == ["ops/one/a", "ops/one/b/c"]


def test_command_of_dialog_has_same_effect(tab: Tab, agent: Agent) -> None:
    tab.expected_failures = ["404"]
    agent.put("shell/it's%20$(x)", b"\xff\n")
    tab.open(agent, "dc1/kv/shell/")
    tab.activate("Move")
    tab.fill("New name", "moved")
    script = f'discovery() {{ {shlex.join(agent.program)} "$@"; }}; {tab.dialog.locator(".code pre").inner_text()}'
    subprocess.run(["bash", "-c", script], env={**os.environ, "CONSUL_HTTP_ADDR": f"{agent.address}:{HTTP_PORT}"}, check=True)
    assert agent.get("moved/it's%20$(x)") == b"\xff\n"
    tab.expect_text("There are no keys to show.")


def test_name_outside_of_paths_shows_conflict_and_changes_no_other_key(tab: Tab, agent: Agent) -> None:
    tab.expected_failures = ["409"]
    agent.put("victim", b"safe")
    write = {"Verb": "set", "Key": "odd\x07//victim"}
    agent.http("PUT", "/v1/txn", [{"KV": write}])
    tab.open(agent, "dc1/kv?filter=/victim")
    tab.press("j", "Enter")
    tab.expect_text("0 bytes")
    review(tab, "changed")
    agent.http("PUT", "/v1/txn", [{"KV": {**write, "Value": "dGhlaXJz"}}])
    tab.press("Enter")
    expect(tab.page.locator(".versions .lines")).to_contain_text(["theirs", "changed"])
    tab.activate("Overwrite")
    tab.expect_text("7 bytes")
    assert agent.get("victim") == b"safe"


def test_binary_json_and_largest_values_are_shown_live(tab: Tab, agent: Agent) -> None:
    agent.put("formats/value", b"")
    tab.open(agent, "dc1/kv/formats/value/edit")
    for value, text in (
        (b'{"id":12345678901234567890,"a":[]}', '"id": 12345678901234567890,'),
        (b"\xff\x00hi" * 131072, "ff 00 68 69"),
        (b"x" * 524288, "524,288 bytes, text"),
        ((b"y" * 63 + b"\n") * 8192, "Show more of the 8,193 lines"),
    ):
        agent.put("formats/value", value)
        tab.expect_text(text)
    tab.press("e", "Control+Home", "Delete", "Control+Enter")
    tab.expect_text("1 line changes.")
    tab.press("Enter")
    tab.expect_text("524,287 bytes")


def test_directory_of_50000_keys_renders_only_visible_rows(tab: Tab, agent: Agent) -> None:
    def write_batch(start: int) -> None:
        agent.http("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": f"many/{start + number:05}"}} for number in range(50)])

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(write_batch, range(0, 50_000, 50)))
    tab.open(agent, "dc1/kv/many/")
    tab.press("End", "k", "Enter")
    expect(tab.sentence).to_have_text("many/49998")
    expect(tab.page.get_by_role("link", name="49990")).to_be_in_viewport()
    assert tab.rows.count() < 40
