"""Histories of a server and a client agent. Each version of a key and each transition of a check is there in order, or in a gap.

The order of changes is known because each item has one writer at a time. An item is left alone once its state is uncertain: after
a request without a response, a restore or an erasure.
"""

import asyncio
import base64
import itertools
import math
import random
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final

from tests.framework.virtual.event_loop import START_SECONDS, START_TIME
from tests.robustness.simulation.fleet.fleet import REFUSED, ROOT_TOKEN, Fleet, Machine, Part
from tests.robustness.simulation.fleet.steps import operation

_NODE: Final = "recorded"
"""Node of the checks. It has no agent, so only a request changes them."""
_RULES: Final = f'key_prefix "" {{ policy = "write" }} node "{_NODE}" {{ policy = "write" }}'
_STATUSES: Final = ("passing", "warning", "critical")
_PAUSES_SECONDS: Final = (0, 0, 0, 0.01, 0.3, 1.5)
_FILE_ERROR: Final = "its file cannot be used"
_BEYOND_BOUNDS: Final = ("file_error", "overwritten", "too_many_changes", "size_limit", "permission_denied")
"""Reasons of gaps that no history can cause, because its changes are few."""

Row = dict[str, Any]


@dataclass
class _Change:
    """`content` is unique, or None for a deletion. Times are Unix times. `tick` is that of a successful response."""

    content: str | None
    accessor: str
    agent: str
    called: float
    returned: float = math.inf
    tick: float = math.inf


@dataclass
class _Item:
    """Key, or check of `_NODE`. `table` is `kv` or `checks`."""

    table: str
    name: str
    changes: list[_Change] = field(default_factory=list)
    writer: asyncio.Task[None] | None = None
    is_certain: bool = True
    is_erased: bool | None = False
    """None: the request has had no response."""
    restored: float = math.inf
    """`tick` before the first restore."""


def _parse_time(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


def _read_content(row: Row) -> str | None:
    if row.get("Action") == "deleted":
        return None
    return base64.b64decode(row["Value"] or "").decode() if "Key" in row else f"{row['Status']} {row['Output']}"


class Recorders(Part):
    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._items: list[_Item] = []
        self._tokens: list[dict[str, str]] = []
        self._healthy_at = math.inf
        self._may_have_gaps = fleet.snapshot_threshold < 1000 or fleet.has_range
        """Whether a server may have started from a snapshot. Pauses, elections and starts from the log cause no gap."""

    def configure(self, machine: Machine) -> None:
        """Keep a history on every agent that has no running recorder of its role beside it."""
        if not any(each.is_server == machine.is_server for each in self._list_recorders()):
            machine.config["history"] = {"retention": "30d", "kv_prefixes": ["main/", "ranged/"]}

    def before_start(self, machine: Machine) -> None:
        if not machine.is_server and "history" in machine.config:
            machine.config["acl"]["tokens"]["history"] = ROOT_TOKEN
            machine.write_config()

    def prepare(self) -> None:
        fleet, server = self.fleet, self.fleet.servers[0]
        fleet.call(server, "PUT", "/v1/catalog/register", {"Node": _NODE, "Address": "192.0.2.2"})
        fleet.call(server, "PUT", "/v1/acl/policy", {"Name": "author", "Rules": _RULES})
        for name in ("first", "second"):
            self._tokens.append(
                fleet.call(server, "PUT", "/v1/acl/token", {"Description": name, "Policies": [{"Name": "author"}]})
            )

    def _list_recorders(self) -> list[Machine]:
        return [machine for machine in self.fleet.machines if "history" in machine.config]

    def _read_clock(self) -> float:
        return START_TIME + self.fleet.now() - START_SECONDS

    # --- Changes -----------------------------------------------------------------------------------------------------

    @operation(5)
    def write_versions(self, rng: random.Random) -> None:
        self._begin(rng, "kv", f"{rng.choice(self.fleet.prefixes)}versions{self.fleet.tick()}")

    @operation(3)
    def flap_check(self, rng: random.Random) -> None:
        self._begin(rng, "checks", f"flapping{self.fleet.tick()}")

    @operation(1)
    def erase_versions(self, rng: random.Random) -> bool:
        if not (idle := self._list_idle("kv")):
            return False
        item, machine = rng.choice(idle), self.fleet.pick(rng)
        response = self.fleet.request(machine, "PUT", f"/v1/history/erasure?key={item.name}")
        self.fleet.note(f"erasure of {item.name} on {machine}: {response}")
        assert response.status == 200 or self.fleet.is_disturbed, f"erasure on {machine}: {response}"
        item.is_certain, item.is_erased = False, response.status == 200 or None
        return True

    def _list_idle(self, table: str) -> list[_Item]:
        return [each for each in self._items if each.table == table and each.is_certain and each.writer and each.writer.done()]

    def _begin(self, rng: random.Random, table: str, new_name: str) -> None:
        idle = self._list_idle(table)
        if not idle or rng.random() < 0.2:
            self._items.append(_Item(table, new_name))
            idle = self._items[-1:]
        item = rng.choice(idle)
        item.writer = self.fleet.spawn(self._write(rng, item, [self.fleet.pick(rng) for _ in range(rng.randint(1, 6))]))

    async def _write(self, rng: random.Random, item: _Item, machines: list[Machine]) -> None:
        for machine in machines:
            if not item.is_certain:
                return
            present, token = item.changes[-1].content if item.changes else None, rng.choice(self._tokens)
            status = rng.choice([each for each in _STATUSES if not (present or "").startswith(each)])
            content = None if present and rng.random() < 0.25 else f"{status} {self.fleet.tick()}"
            item.changes.append(change := _Change(content, token["AccessorID"], machine.name, self._read_clock()))
            response = await machine.send(*self._describe_request(item, content), token=token["SecretID"])
            self.fleet.note(f"{item.name} becomes {content} on {machine}: {response.status} {response.body[:80]!r}")
            assert response.status == 200 or self.fleet.is_disturbed, f"change of {item.name} on {machine}: {response}"
            if response.status == 200:
                change.returned, change.tick = self._read_clock(), self.fleet.tick()
            elif response.status == REFUSED:
                item.changes.pop()
            else:
                item.is_certain = False
            await asyncio.sleep(rng.choice(_PAUSES_SECONDS))

    def _describe_request(self, item: _Item, content: str | None) -> tuple[str, str, object]:
        if item.table == "kv":
            return "PUT" if content else "DELETE", f"/v1/kv/{item.name}", content and content.encode()
        if content is None:
            return "PUT", "/v1/catalog/deregister", {"Node": _NODE, "CheckID": item.name}
        status, output = content.split()
        check = {"CheckID": item.name, "Name": item.name, "Status": status, "Output": output}
        return "PUT", "/v1/catalog/register", {"Node": _NODE, "Address": "192.0.2.2", "Check": check}

    def on_restore(self, state: Any, called: int, is_certain: bool) -> None:
        self._may_have_gaps = True
        for item in self._items:
            item.is_certain, item.restored = False, min(item.restored, called)

    def recover(self) -> None:
        if writers := [item.writer for item in self._items if item.writer and not item.writer.done()]:
            self.fleet.run(asyncio.wait(writers))

    # --- Checks ------------------------------------------------------------------------------------------------------

    def _read(self, recorder: Machine, table: str) -> tuple[list[Row], float]:
        """Return all rows, oldest first, and the time at which the recording began."""
        page = self.fleet.call(recorder, "GET", f"/v1/history/{table}?after=&limit=10000")
        assert (page["Node"], page["More"]) == (recorder.name, False), f"{recorder} has no history of its own: {page}"
        assert "StoppedSeconds" not in page, f"the history of {recorder} has stopped"
        return page["Rows"], _parse_time(page["Start"])

    def check_converged(self) -> None:
        """Check that the newest rows are the current state, also for the keys and checks of the other parts."""
        fleet, server = self.fleet, self.fleet.servers[0]
        entries = fleet.request(server, "GET", "/v1/kv/?recurse&consistent").json() or ()
        keys = {entry["Key"]: entry["Value"] for entry in entries if "/" in entry["Key"]}
        checks = {_identify(check): check["Status"] for check in fleet.call(server, "GET", "/v1/health/state/any?consistent")}
        for item in [each for each in self._items if each.is_erased]:
            pending = fleet.call(server, "GET", f"/v1/history/erasure?key={item.name}")["Pending"]
            assert set(pending) <= {each.name for each in fleet.retired}, f"{pending} have not erased {item.name}"
        for recorder, (table, column, state) in itertools.product(
            self._list_recorders(), [("kv", "Value", keys), ("checks", "Status", checks)]
        ):
            newest = {_identify(row): row for row in self._read(recorder, table)[0]}
            recorded = {name: row[column] for name, row in newest.items() if row["Action"] != "deleted"}
            differences = {name: (recorded.get(name), state.get(name)) for name, _ in recorded.items() ^ state.items()}
            assert not differences, f"the history of {recorder} ends with another state than that of the servers: {differences}"

    def check_history(self) -> None:
        for recorder in self._list_recorders():
            assert _FILE_ERROR not in recorder.log(), f"{recorder} blames its file, which no fault damages"
            gaps = self._read(recorder, "gaps")[0]
            for gap in gaps:
                # A new server also replays the move into the range.
                is_old = _parse_time(gap["EndTime"]) < self._healthy_at or gap["Reason"] == "keys_moved"
                assert gap["Reason"] not in _BEYOND_BOUNDS, f"{recorder} has a gap within the documented bounds: {gap}"
                has_restarted = recorder.log().count("==> Consul agent running!") > 1
                assert has_restarted or gap["Reason"] != "agent_down", f"{recorder} was never stopped, but has the gap {gap}"
                assert is_old or self.fleet.has_had_outage, f"{recorder} has a gap without a fault: {gap}"
                is_explained = is_old or self._may_have_gaps or _is_outage(gap)
                assert is_explained, f"{recorder} has a gap although the servers had all changes: {gap}"
            for table in ("kv", "checks"):
                rows, start = self._read(recorder, table)
                losses = [gap for gap in gaps if table in gap["Tables"] and (self._may_have_gaps or not _is_outage(gap))]
                missed = [(_parse_time(gap["StartTime"]), _parse_time(gap["EndTime"])) for gap in losses]
                for item in [each for each in self._items if each.table == table]:
                    own = [row for row in rows if row.get("Key", row.get("CheckID")) == item.name]
                    details = f"{recorder} has {own} and the gaps {gaps} for {item}"
                    if item.is_erased:
                        assert all(row["Action"] in ("found", "deleted") for row in own), f"erased versions remain: {details}"
                        assert len(own) <= 1 or item.restored < math.inf, f"erased versions remain: {details}"
                    elif item.is_erased is False:
                        _compare(item, own, [(0, start), *missed], details)
        self._healthy_at = self._read_clock()


def _is_outage(gap: Row) -> bool:
    """Return whether a gap may mark a period without a leader, which loses no change."""
    return (gap["Reason"], gap["Tables"]) == ("no_servers", ["checks", "catalog"])


def _identify(row: Row) -> str:
    return str(row.get("Key") or f"{row['Node']} {row['CheckID']}".lower())


def _compare(item: _Item, rows: list[Row], gaps: list[tuple[float, float]], details: str) -> None:
    """Check the rows of one item, oldest first. `gaps` are the periods in which its changes may be missing."""
    contents, position, recorded = [change.content for change in item.changes], -1, set()
    for older, row in zip([None, *rows], rows, strict=False):
        content = _read_content(row)
        if content not in contents[position + 1 :]:
            # A restore returns to an earlier state, and a change that ran beside it may follow.
            is_late = content in [change.content for change in item.changes if change.tick > item.restored]
            is_restored = item.restored < math.inf and row["Action"] in ("found", "deleted")
            assert is_late or is_restored, f"a row is wrong, repeated or out of order: {row}; {details}"
            continue
        previous, position = position, contents.index(content, position + 1)
        recorded.add(position)
        has_skipped = any(change.tick < item.restored for change in item.changes[previous + 1 : position])
        if item.table == "kv" and row["Action"] != "found":
            # Deletions look alike, so after a gap this row may be that of a later one.
            author, change = row.get("Author", {}), item.changes[position]
            is_right = (author.get("AccessorID"), author.get("Agent", "").lower()) == (change.accessor, change.agent.lower())
            assert is_right or (content is None and len(gaps) > 1), f"{row} does not have the author of {change}"
        if item.table == "kv" and (row is not rows[0] or row["Action"] != "found"):
            # A rollback of a creation deletes the key, whatever it had before its last deletion. The next loop checks those.
            shows_absence = row["Action"] == "created" and (older is None or older["Action"] == "deleted")
            is_linked = not has_skipped or (shows_absence and contents[position - 1] is None)
            assert row["AfterGap"] or is_linked, f"a rollback would skip a version before {row}; {details}"
    for position, change in enumerate(item.changes):
        is_in_gap = any(start <= change.returned and change.called <= end for start, end in gaps)
        assert position in recorded or is_in_gap or change.tick >= item.restored, f"{change} is lost; {details}"
