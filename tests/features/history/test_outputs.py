"""Output of checks that keep failing, and maintenance that outlasts a restart of its agent."""

import signal
from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from discovery.features.history import records as r
from discovery.features.history.recording.outputs import OutputSamples
from tests.features.history.files import DAY, check
from tests.features.history.helpers import HISTORY, select, wait_for
from tests.framework.agents import HTTP_PORT, run_agent
from tests.framework.command_line import run_in_process
from tests.framework.waiting import until

SERVER = ("-server", "-bootstrap", HISTORY)


def test_new_output_of_a_failing_check_is_recorded_within_one_failure(tmp_path: Path) -> None:
    def report(status: str, output: str) -> None:
        body = {"CheckID": "c", "Status": status, "Output": output, "ServiceID": "web"}
        server.http(
            "PUT", "/v1/catalog/register", {"Node": "n", "Address": "192.0.2.1", "Service": {"Service": "web"}, "Check": body}
        )

    with run_agent(tmp_path, "server", *SERVER) as server:
        query, rows = "old_status, status, output FROM checks WHERE node = 'n' ORDER BY id", [("", "passing", "ok")]
        report("passing", "ok")
        wait_for(server, query, rows)
        report("passing", "still ok")
        for old_status, output in (("passing", "ONE"), ("critical", "TWO"), ("critical", "THREE")):
            report("critical", output)
            rows.append((old_status, "critical", output))
            wait_for(server, query, rows)
        periods = server.http("GET", "/v1/history/health?service=web&since=1d")["Rows"]
        assert [(each["EndTime"], each["Count"]) for each in periods if each["State"] == "critical"] == [("", 1)]
        listed = run_in_process("history", "service", "web", address=f"{server.address}:{HTTP_PORT}", variables={}).out
        assert listed.count("still critical") == 2

        for number in range(100):
            report("critical", f"attempt {number}")
        report("passing", "ok")
        wait_for(server, "status FROM checks WHERE node = 'n' ORDER BY id DESC LIMIT 1", [("passing",)])
        assert len(select(server, query)) < 10


@given(st.lists(st.sampled_from([0, 1, 60, 3600]), min_size=1, max_size=200))
def test_chatty_check_gets_few_rows_and_its_last_output(pauses: list[int]) -> None:
    samples, now, taken = OutputSamples(), 0, []
    for number, seconds in enumerate(pauses):
        now += seconds * r.SECOND
        last = check("chatty", "critical", output=str(number))
        quiet = [check("quiet", "critical")] if number == len(pauses) - 1 else []
        due = samples.select(r.CatalogChanges(outputs=[last, *quiet]), now)
        assert set(quiet) <= set(due)
        taken += set(due) - set(quiet)
    assert len(taken) <= 9 + now // DAY
    assert [*taken, *samples.select(r.CatalogChanges(), now + DAY)][-1] == last


def test_waiting_output_does_not_follow_a_change_of_status() -> None:
    samples = OutputSamples()
    for output in "ab":
        samples.select(r.CatalogChanges(outputs=[check("c", "critical", output=output)]), 0)
    assert samples.select(r.CatalogChanges(changes=r.CatalogRows([check("c", "passing")])), DAY) == []


def test_maintenance_does_not_end_and_begin_when_its_agent_restarts(tmp_path: Path) -> None:
    def read_maintenance(service_id: str) -> list[tuple[str, str]]:
        rows = server.http("GET", "/v1/history/checks?maintenance&after=")["Rows"]
        return [(row["Action"], row["Output"]) for row in rows if row["ServiceID"] == service_id]

    def set_maintenance(is_enabled: str) -> None:
        for path in ("maintenance", "service/maintenance/web"):
            client.http("PUT", f"/v1/agent/{path}?enable={is_enabled}&reason=disk")

    def expect(*new_rows: tuple[str, str]) -> None:
        rows.extend(new_rows)
        until(lambda: min(len(read_maintenance(each)) for each in ("", "web")) >= len(rows), "the rows")
        assert read_maintenance("") == read_maintenance("web") == rows

    rows: list[tuple[str, str]] = []
    with (
        run_agent(tmp_path, "server", *SERVER) as server,
        run_agent(tmp_path, "client", f"-retry-join={server.address}", "-hcl=leave_on_terminate = true") as client,
    ):
        client.http("PUT", "/v1/agent/service/register", {"Name": "web"})
        set_maintenance("true")
        expect(("created", "disk"))
        client.signal(signal.SIGTERM)
        client.wait()
        expect(("deleted", r.DEREGISTERED_OUTPUT))
        client.start().ready()
        expect(("found", "disk"))
        set_maintenance("false")
        expect(("deleted", ""))
        set_maintenance("true")
        expect(("created", "disk"))
