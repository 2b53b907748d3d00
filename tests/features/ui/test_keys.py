"""The page Keys."""

import json
import os
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import Route, expect

from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.waiting import until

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
    tab.press("Enter")
    expect(tab.page.locator(".draft .lines")).to_have_text("theirs")
    tab.press("Control+Enter")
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
    tab.expect_text("ops/one/a and ops/one/b/c already exist.")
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


@pytest.mark.long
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


@pytest.mark.long
def test_locked_key_is_named_and_not_written_without_a_change(tab: Tab, agent: Agent) -> None:
    session = agent.http("PUT", "/v1/session/create", {"Name": "holder"})["ID"]
    agent.put(f"held?acquire={session}", b"same")
    before = agent.http("GET", "/v1/kv/held")
    tab.open(agent, "dc1/kv/held/edit")
    review(tab, "same")
    tab.expect_text("This key is locked.")
    tab.button("Save").click()
    expect(tab.button("Edit")).to_be_visible()
    assert agent.http("GET", "/v1/kv/held") == before
    agent.http("PUT", f"/v1/session/destroy/{session}")


@pytest.mark.long
def test_typing_during_a_slow_save_is_kept_and_saved_later(tab: Tab, agent: Agent) -> None:
    agent.put("slow", b'{"a":1,"b":22}')
    tab.open(agent, "dc1/kv/slow/edit")
    review(tab, '{"a":1,"b":23}')
    expect(tab.page.locator(".lines mark")).to_have_text(["22", "23"])
    delayed: list[Route] = []
    tab.page.route(lambda url: "kv/slow?cas" in url, lambda route: delayed.append(route), times=1)
    tab.button("Save").click()
    until(lambda: tab.page.title() and delayed, "the write")
    tab.button("Continue editing").click()
    tab.write("later")
    saving = tab.page.get_by_text("Saving the version")
    expect(saving).to_be_visible()
    delayed[0].continue_()
    expect(saving).to_have_count(0)
    tab.press("Control+Enter")
    tab.button("Save").click()
    tab.expect_text("5 bytes")


@pytest.mark.long
def test_move_to_a_taken_name_writes_nothing(tab: Tab, agent: Agent) -> None:
    tab.expected_failures = ["404"]
    for key in ("src/a", "src/b", "src/c", "dst/b"):
        agent.put(f"m/{key}", key.encode())
    tab.open(agent, "dc1/kv/m/src/")
    tab.button("Move").click()
    tab.fill("New name", "m/dst/")
    tab.press("Enter")
    tab.expect_text("m/dst/b already exists. Nothing was written.")
    tab.fill("New name", "m/new/")
    tab.confirm("Move 3 keys")
    assert agent.http("GET", "/v1/kv/m/?keys") == ["m/dst/b", "m/new/a", "m/new/b", "m/new/c"]


def test_deletion_leaves_only_the_changed_key_and_follows_the_cursor(tab: Tab, agent: Agent) -> None:
    tab.expected_failures = ["409"]
    for start in (0, 50):
        agent.http("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": f"doomed/{start + number:02}"}} for number in range(50)])
    tab.open(agent, "dc1/kv/doomed/")
    tab.press("j", "j", "Delete")
    expect(tab.dialog.locator(".items")).to_have_text("doomed/00")
    tab.press("Escape")
    tab.button("Delete").click()
    tab.fill("Type 100 to confirm", "100")
    agent.put("doomed/17", b"new")
    tab.press("Enter")
    tab.expect_text("99 of 100 are done.", "not deleted: doomed/17.")
    assert agent.http("GET", "/v1/kv/doomed/?keys") == ["doomed/17"]


@pytest.mark.long
def test_key_that_ends_with_a_slash_is_shown_and_deleted_alone(tab: Tab, agent: Agent) -> None:
    tab.expected_failures = ["404"]
    agent.put("both/", b"own value")
    agent.put("both/child", b"")
    tab.open(agent, "dc1/kv/both/")
    tab.expect_text("own value")
    tab.page.get_by_role("link", name="Open the key").click()
    tab.expect_text("9 bytes")
    tab.button("Delete").click()
    tab.confirm("Delete 1 key")
    assert agent.http("GET", "/v1/kv/both/?keys") == ["both/child"]
