"""Parameters of the endpoints, and the commands, with one agent."""

import base64
import io
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from discovery.api_client.client import Params
from discovery.features.history.commands import rollback
from discovery.features.history.commands.reader import Reader, Row
from discovery.features.history.commands.timeline import merge
from tests.framework.agents import HTTP_PORT, Agent, run_agent
from tests.framework.command_line import Result, run_in_process
from tests.framework.waiting import until

HOSTILE: Final = "a\x1b[2J\nb"


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    directory: Path = tmp_path_factory.mktemp("history")
    with run_agent(directory, "n1", "-dev", '-hcl=history { kv_prefixes = ["config/"] }') as started:
        write(started, "config/ready", b"1")
        yield started


def run(agent: Agent, *arguments: str, stdin: str | io.TextIOBase = "") -> Result:
    return run_in_process(*arguments, address=f"{agent.address}:{HTTP_PORT}", stdin=stdin, variables={})


def write(agent: Agent, key: str, value: bytes | None, query: str = "") -> int:
    """Write or delete a key, wait until the history has the change, and return its index."""

    def list_versions() -> list[Row]:
        return list(agent.http("GET", f"/v1/history/kv?key={key}")["Rows"])

    count = len(list_versions())
    agent.http("DELETE" if value is None else "PUT", f"/v1/kv/{key}{query}", value)
    return int(until(lambda: list_versions()[: -count or None], "the new version")[0]["Index"])


@pytest.mark.parametrize(
    "query",
    [
        *(f"checks?limit={text}" for text in ("0", "10001", "x")),
        *(f"checks?since={text}" for text in ("yesterday", "-1h", "2030-01-31T08:00:00", "9" * 30 + "d")),
        *("checks?since=1h&until=2h", "checks?key=a", "checks?filter=a", "checks?node-checks", "kv?service=web"),
        *("kv?key=a&prefix=b", "gaps?after=&cursor=a", "catalog?cursor=a", "catalog?agent=unknown"),
        *("kv?key=", "checks?service=", "checks?service-id=", "catalog?node="),
    ],
)
def test_invalid_parameter_gets_status_400(agent: Agent, query: str) -> None:
    status, _, body = agent.status_of("GET", f"/v1/history/{query}")
    assert (status, body[:7]) == (400, b"Invalid")


@pytest.mark.parametrize("query", ["since=0001-01-01T00:00:01Z", "since=2000-01-01T00:00:00+02:00", "until=9999-01-01T00:00:00Z"])
def test_times_may_be_distant_or_have_a_zone(agent: Agent, query: str) -> None:
    assert agent.http("GET", f"/v1/history/kv?key=config/ready&{query}")["Rows"]


def test_history_shows_escaped_changes_and_gaps(agent: Agent, monkeypatch: pytest.MonkeyPatch) -> None:
    for status in ("passing", "critical"):
        checks = [{"CheckID": "c", "Name": "c", "ServiceID": "w", "Status": status, "Output": HOSTILE}]
        registration = {"Node": "ext", "Address": "10.0.0.1", "Service": {"ID": "w", "Service": "web"}, "Checks": checks}
        agent.http("PUT", "/v1/catalog/register", registration)
    until(lambda: len(agent.http("GET", "/v1/history/checks?service=web")["Rows"]) == 2, "both transitions")
    document = json.loads(run(agent, "history", "node", "-format=json", "-limit=3", "ext").out)
    row = next(row for row in document["Rows"] if row["Type"] == "check")
    assert (document["More"], len(document["Rows"]), row["Output"]) == (True, 3, HOSTILE)
    assert "config/ready" in run(agent, "history", "all", "-limit=0").out
    assert "No changes found" in run(agent, "history", "service", "-since=1d", "unknown").err

    gap = {"StartTime": row["Time"], "EndTime": row["Time"], "Reason": "agent_down", "Tables": ["checks", "catalog"]}
    monkeypatch.setattr(Reader, "list_gaps", lambda *_: [gap])
    lines = run(agent, "history", "service", "web").out.splitlines()
    transition, gap_line, creation = (line for line in lines[1:] if "service web" not in line)
    assert transition.split()[1:] == ["-", "n1", "ext", "w", "check", "c", "passing", "->", "critical", r"a\x1b[2J\nb"]
    assert "-- gap: changes since" in gap_line
    assert gap_line.endswith("may be missing in checks, catalog (agent_down)")
    assert "created passing" in creation
    assert len(lines) == 5


@pytest.mark.parametrize("command", ["history", "rollback"])
def test_key_outside_the_prefixes_is_explained(agent: Agent, command: str) -> None:
    result = run(agent, "kv", command, "other")
    assert result.code == 1
    assert "not under history.kv_prefixes of n1" in result.err


def test_rollback_restores_binary_value_and_flags(agent: Agent) -> None:
    write(agent, "config/binary", b"\xff\0", f"?flags={2**64 - 1}")
    write(agent, "config/binary", HOSTILE.encode())
    assert "2 bytes of binary data" in run(agent, "kv", "history", "config/binary").out
    result = run(agent, "kv", "rollback", "-yes", "config/binary")
    assert "-a\\x1b[2J\n-b\n+(2 bytes" in result.out
    (entry,) = agent.http("GET", "/v1/kv/config/binary")
    assert (base64.b64decode(entry["Value"]), entry["Flags"]) == (b"\xff\0", 2**64 - 1)


def test_rollback_undoes_deletion_and_creation(agent: Agent) -> None:
    write(agent, "config/deleted", b"")
    write(agent, "config/deleted", None)
    write(agent, "config/created", b"1")
    for key, value in (("config/deleted", b""), ("config/created", None)):
        assert json.loads(run(agent, "kv", "rollback", "-yes", "-format=json", key).out)["Changed"]
        assert agent.get(key) == value


def test_rollback_restores_the_chosen_version(agent: Agent) -> None:
    first, *_ = (write(agent, "config/chosen", value) for value in (b"1", b"2", b"3"))
    assert run(agent, "kv", "rollback", "-dry-run", "config/chosen").out.endswith("-3\n+2\n")
    assert "no version of this key with index 0" in run(agent, "kv", "rollback", "-yes", "-index=0", "config/chosen").err
    assert agent.get("config/chosen") == b"3"
    assert run(agent, "kv", "rollback", "-yes", f"-index={first}", "config/chosen").code == 0
    assert agent.get("config/chosen") == b"1"


@pytest.mark.parametrize("values", [(b"1", b"2"), (b"1", None), (b"1",)], ids=["modified", "deleted", "created"])
def test_rollback_keeps_a_change_during_the_review(
    agent: Agent, values: tuple[bytes | None, ...], request: pytest.FixtureRequest
) -> None:
    key = f"config/review-{request.node.callspec.id}"

    class SlowOperator(io.StringIO):
        def readline(self, *_: Any) -> Any:
            agent.put(key, b"other")
            return "yes\n"

    for value in values:
        write(agent, key, value)
    assert run(agent, "kv", "rollback", key, stdin="no\n").err == "Nothing was changed\n"
    assert "In a script, set -yes" in run(agent, "kv", "rollback", key).err
    assert "changed the key after it was read" in run(agent, "kv", "rollback", key, stdin=SlowOperator()).err
    assert agent.get(key) == b"other"


def test_tables_are_merged_in_the_order_of_events() -> None:
    """The clock was set back before the key changed."""
    check, key = {"Time": "2999", "Sequence": 1}, {"Time": "2030", "Sequence": 2}
    assert list(merge([check], [key])) == [key, check]


def test_rollback_works_after_the_clock_was_set_back(agent: Agent, monkeypatch: pytest.MonkeyPatch) -> None:
    read, (first, _) = Reader.read, (write(agent, "config/clock", value) for value in (b"1", b"2"))

    def read_with_wrong_time(self: Reader, table: str, filters: Params, *options: int) -> Iterator[Row]:
        wrong = {"Time": "2999-01-01T00:00:00.000000Z"}
        return (row | wrong if row.get("Index") == first else row for row in read(self, table, filters, *options))

    monkeypatch.setattr(Reader, "read", read_with_wrong_time)
    assert run(agent, "kv", "rollback", "-yes", "config/clock").code == 0
    assert agent.get("config/clock") == b"1"


def test_rollback_of_a_locked_key_needs_force(agent: Agent) -> None:
    until(lambda: agent.http("GET", "/v1/health/node/n1"), "the registration of the node")
    session = agent.http("PUT", "/v1/session/create")["ID"]
    write(agent, "config/locked", b"1")
    write(agent, "config/locked", b"2", f"?acquire={session}")
    assert "has locked this key" in run(agent, "kv", "rollback", "-yes", "config/locked").err
    assert run(agent, "kv", "rollback", "-yes", "-force", "config/locked").code == 0
    assert (agent.get("config/locked"), agent.http("GET", "/v1/kv/config/locked")[0]["Session"]) == (b"1", session)


@pytest.mark.parametrize("fault", ["lag", "gap"])
def test_incomplete_history_needs_an_explicit_version(agent: Agent, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    key, read = f"config/{fault}", Reader.read
    first, _, last = (write(agent, key, value) for value in (b"1", b"2", b"3"))

    def read_incomplete(self: Reader, table: str, filters: Params, *options: int) -> Iterator[Row]:
        if table == "gaps" and fault == "gap":
            return iter([{"StartTime": filters["since"], "EndTime": filters["since"], "Reason": "snapshot", "Tables": ["kv"]}])
        known = (first, last) if fault == "gap" else (first,)
        return (row for row in read(self, table, filters, *options) if row["Index"] in known)

    monkeypatch.setattr(Reader, "read", read_incomplete)
    monkeypatch.setattr(rollback, "_CATCH_UP_SECONDS", 0)
    result = run(agent, "kv", "rollback", "-yes", key)
    assert result.code == 1
    assert f"-index={first}," in result.err
    assert agent.get(key) == b"3"


def test_erasure_asks_and_leaves_only_the_present_value(agent: Agent) -> None:
    index = write(agent, "config/leak", b"leaked")
    for key, value in (("leak", b"rotated"), ("leaky", b"1"), ("leaky", b"2")):
        write(agent, f"config/{key}", value)
    for answer in ("", "no\n"):
        assert run(agent, "history", "erase", "config/leak", stdin=answer).code == 1
    assert run(agent, "history", "erase", "-check", "config/leak").code == 1
    assert "leaked" in run(agent, "kv", "history", "config/leak").out
    result = run(agent, "history", "erase", "config/leak", stdin="yes\n")
    assert (result.code, 'of the key "config/leak" on: n1' in result.out) == (0, True)
    rows = until(lambda: agent.http("GET", "/v1/history/kv?key=config/leak")["Rows"], "the current value")
    assert [(row["Action"], base64.b64decode(row["Value"])) for row in rows] == [("found", b"rotated")]
    for flags in ((), (f"-index={index}",)):
        assert run(agent, "kv", "rollback", "-yes", *flags, "config/leak").code == 1
    write(agent, "config/leak", b"later")
    for key, value in (("config/leak", b"rotated"), ("config/leaky", b"1")):
        assert (run(agent, "kv", "rollback", "-yes", key).code, agent.get(key)) == (0, value)


@pytest.mark.parametrize("query", ["recurse", "recurse&prefix=a", "key=", "key=/a", "key=a&forget=unknown"])
def test_unclear_erasure_gets_status_400(agent: Agent, query: str) -> None:
    assert agent.status_of("PUT", f"/v1/history/erasure?{query}")[0] == 400
