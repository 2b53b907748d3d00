"""What `callers` prints for prepared answers, and what `maint` and `services drain` do while answers fail or are slow."""

import json
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from discovery.api_client.callers import explain_missing_source
from discovery.api_client.client import Client, Response
from discovery.api_client.endpoint import Endpoint
from discovery.cli import callers
from discovery.features.callers import schema
from discovery.features.callers.schema import Answer, Caller, Lack
from discovery.model.read_purposes import COUNTING_HEADER
from tests.framework.command_line import FakeAgent

START, END = "2030-01-01T08:00:00Z", "2030-01-31T08:00:00Z"
COVERAGE = f"This report covers the period from {START} until now (30 d)."
REASONS = [value for name, value in vars(schema).items() if name.isupper() and value == name.lower()]
CHANGE = Response(200, 0, b"", "", [COUNTING_HEADER])
QUESTIONS = {"db": "service=db", "-node=n1": "node=n1", "-unused": "unused=", "-missing": "missing="}


@pytest.fixture
def agent() -> Iterator[FakeAgent]:
    agent = FakeAgent("127.0.0.1")
    yield agent
    agent.close()


def create_caller(**fields: Any) -> Caller:
    usual = Caller(service="db", datacenter="dc1", node="web1", node_datacenter="dc1", via="dns", count=3, first=START, last=END)
    return msgspec.structs.replace(usual, **fields)


def encode_answer(*rows: Caller, **fields: Any) -> bytes:
    return msgspec.json.encode(Answer(callers=list(rows), start=START, end=END, **fields))


def test_table_has_open_watches_first_and_no_empty_column(agent: FakeAgent) -> None:
    answer = encode_answer(
        create_caller(node="s1", address="10.0.0.9", last="2030-01-30T23:00:00Z", via="query", detail="near"),
        create_caller(node="s1", address="10.0.0.8", address_node="batch", last="2030-01-31T07:59:19Z"),
        create_caller(node_datacenter="dc2", last=START),
        create_caller(via="watch", last=START, open=True),
        complete=True,
    )
    agent.set_response("GET /v1/callers?service=db", answer)
    assert agent.run("callers", "db").out.splitlines() == [
        "Service    Caller       Agent  Via         Lookups  Last",
        "db         web1         -      watch       3        now (open)",
        "db         batch        s1     dns         3        41 s ago",
        "db         10.0.0.9     s1     query near  3        9 h ago",
        "db in dc1  web1 in dc2  -      dns         3        30 d ago",
        "",
        f"{COVERAGE} All agents have reported.",
    ]
    assert json.loads(agent.run("callers", "db", "-format=json").out) == json.loads(answer)


@pytest.mark.parametrize("question", QUESTIONS)
def test_empty_answer_states_its_period_and_all_that_it_is_missing(agent: FakeAgent, question: str) -> None:
    def show(**fields: Any) -> str:
        agent.set_response(f"GET /v1/callers?{QUESTIONS[question]}", encode_answer(**fields))
        result = agent.run("callers", question)
        assert (result.code, result.err, COVERAGE in result.out) == (0, "", True)
        return result.out

    assert "All agents have reported." in show(complete=True)
    assert "shorter than requested" in show()
    assert show(hidden=True).startswith(("As far as your token can see, no ", "All services that your token can read "))
    texts = [show(hidden=True), show(truncated=True)]
    texts += [show(lacking=[Lack(node="n7", datacenter="dc1", reason=reason, start=START, end=END)]) for reason in REASONS]
    assert len(set(texts)) == 10
    assert not [text for text in texts if "All agents have reported" in text]


def test_past_gaps_are_summed_up_and_ages_count_from_now(agent: FakeAgent) -> None:
    gaps = [Lack(node=f"n{day}", reason="gap", start=START, end=f"2030-01-0{day}T08:00:00Z") for day in (3, 2)]
    agent.set_response("GET /v1/callers?service=db", encode_answer(create_caller(), lacking=gaps, time="2030-01-31T08:00:40Z"))
    lines = agent.run("callers", "db").out.splitlines()
    assert lines[1].endswith(" 40 s ago")
    assert lines[3].endswith(" until 40 s ago (30 d). It is complete since 2030-01-03T08:00:00Z, and has gaps before that.")


def test_text_of_a_caller_cannot_add_a_line_or_reach_the_terminal(agent: FakeAgent) -> None:
    text = "x\nIt lacks no agent.\x1b[2J\u202e"
    row = create_caller(**dict.fromkeys(("service", "peer", "node", "tag", "detail", "token_description"), text))
    lacking = [Lack(node=text, datacenter=text, reason=text)]
    for question, query in QUESTIONS.items():
        answer = encode_answer(unused=[text], lacking=lacking) if question == "-unused" else encode_answer(row, lacking=lacking)
        agent.set_response(f"GET /v1/callers?{query}", answer)
        lines = agent.run("callers", question).out.split("\n")
        assert (len(lines), "".join(lines).isprintable()) == (8, True)


@pytest.mark.parametrize("arguments", [("a", "b"), ("",), ("-unused", "db"), ("-node=n1", "-missing"), ("-node=",)])
def test_unclear_question_is_refused(agent: FakeAgent, arguments: tuple[str, ...]) -> None:
    assert (agent.run("callers", *arguments).code, agent.requests) == (1, [])


@pytest.mark.parametrize("fault", ["none", "refused", "failed", "not JSON"])
@pytest.mark.parametrize("path", ["/v1/health/service/db?stale=", "/v1/callers?service=db&since=7d&stale="])
def test_warning_gives_up_silently_at_any_fault(
    agent: FakeAgent, path: str, fault: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.set_response("GET /v1/health/service/db?stale=", [])
    agent.set_response("GET /v1/callers?service=db&since=7d&stale=", encode_answer(create_caller(node="web\n1")))
    monkeypatch.setattr(callers, "_WARNING_SECONDS", 30)
    if fault != "none":
        agent.set_response(f"GET {path}", b"<", {"refused": 403, "failed": 500, "not JSON": 200}[fault])
    host, _, port = agent.address.partition(":")
    callers.warn_of_last_instances(Client(Endpoint(host=host, port=int(port))), CHANGE, "n1", ["db"], ["db"])
    out, err = capsys.readouterr()
    assert (out, err.count("\n"), "in use by web\\n1;" in err) == ("", int(fault == "none"), fault == "none")


def test_warning_does_not_wait_for_a_silent_agent(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(callers, "_WARNING_SECONDS", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        callers.warn_of_last_instances(Client(Endpoint(*listener.getsockname())), CHANGE, "", [], [])
    assert capsys.readouterr() == ("", "")


def test_web_interface_explains_each_reason_as_the_commands_do() -> None:
    script = Path(schema.__file__).with_name("static").joinpath("coverage.js").read_text()
    lines = [f'  {reason}: "{explain_missing_source({"Reason": reason})}",' for reason in REASONS]
    assert lines
    assert [line for line in lines if line not in script] == []
