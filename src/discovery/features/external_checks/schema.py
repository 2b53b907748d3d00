"""RPC methods that find the external checks which no agent runs. See `rpc.py`."""

from typing import Final

from discovery.model.capabilities import Capability
from discovery.model.records import Record
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import DCSpecificRequest, Empty, QueryMeta, Request
from discovery.syntax.field_names import always, new_list

REPORT_SECONDS: Final = 15.0
"""Longest time between two reports of an agent that has external checks."""
MAX_REASON_CHARACTERS: Final = 300


class AssignedCheck(Record, frozen=True):
    """Check that belongs to an agent. `problem` says why the agent cannot keep its status current, or is empty."""

    node: str = ""
    check_id: str = ""
    problem: str = ""


class ReportRequest(Request, frozen=True, kw_only=True):
    """All checks that belong to the agent `node`, as far as its token can read them."""

    node: str = ""
    checks: list[AssignedCheck] = always(new_list)


class FrozenCheck(Record, frozen=True, kw_only=True):
    """External check that keeps its last status. `services` depend on it, and `agent` should run it."""

    node: str = always(str)
    check_id: str = always(str)
    services: list[str] = always(new_list)
    agent: str = always(str)
    reason: str = always(str)


class FrozenChecks(QueryMeta, frozen=True, kw_only=True):
    checks: list[FrozenCheck] = always(new_list)


EXTERNAL_REPORT: Final = Method("External.Report", ReportRequest, Empty)
EXTERNAL_FROZEN: Final = Method("External.Frozen", DCSpecificRequest, FrozenChecks)
REPORTS: Final = Capability("ext", methods=(EXTERNAL_REPORT, EXTERNAL_FROZEN), disposable=True)
