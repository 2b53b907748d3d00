"""Sentences about a response of `/v1/callers`, shared by several commands and by SQL.

A text that says that a service has no callers must continue with `describe_coverage`.
"""

from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Any, Final

from discovery.base.identifiers import fold

from .wording import format_names, format_seconds

type Json = dict[str, Any]
PATH: Final = "/v1/callers"
_REASONS: Final = {
    "down": "agent is down",
    "off": "feature is disabled",
    "consul": "runs Consul",
    "dropped": "dropped entries",
    "silent": "does not report",
    "gap": "gap in recording",
    "datacenter": "does not respond, or has the feature disabled",
    "peers": "their lookups are not visible here",
}


def has_match(tag: str, instances: Iterable[Iterable[str]]) -> bool:
    """Return whether one of `instances`, each given by its tags, has all the comma-separated tags of a lookup."""
    wanted = set(fold(tag).split(",")) - {""}
    return any(wanted.issubset(fold(",".join(tags)).split(",")) for tags in instances)


def name_caller(caller: Json) -> str:
    """Return the machine that has asked: its node, or else its address."""
    name: str = (caller["AddressNode"] or caller["Address"]) if caller["Address"] else caller["Node"]
    return name if caller["NodeDatacenter"] == caller["Datacenter"] else f"{name} in {caller['NodeDatacenter']}"


def sort_by_last_use(callers: Sequence[Json]) -> list[Json]:
    """Return the open watches first, and then the latest lookups."""
    return sorted(callers, key=lambda caller: (caller["Open"], caller["Last"]), reverse=True)


def format_last_use(caller: Json, answer: Json) -> str:
    """Return a text such as `5 min ago`. The age is by the server's clock."""
    return "now (open)" if caller["Open"] else f"{_format_span(caller['Last'], answer.get('Time') or answer['To'])} ago"


def describe_callers(answer: Json) -> str:
    """Return the machines of an answer that has callers, and the time of the last lookup, as a part of a sentence."""
    callers = sort_by_last_use(answer["Callers"])
    names = format_names(list(dict.fromkeys(map(name_caller, callers))))
    last = "a watch or stream is open" if callers[0]["Open"] else f"the last lookup was {format_last_use(callers[0], answer)}"
    return f"{names}; {last}"


def name_missing_source(missing: Json) -> str:
    """Return the agent, the datacenter or the peers that an item of `Lacking` stands for."""
    if missing["Reason"] == "datacenter":
        return f"datacenter {missing['Datacenter']}"
    return "cluster peers" if missing["Reason"] == "peers" else missing["Node"] or "a hidden node"


def explain_missing_source(missing: Json) -> str:
    return _REASONS.get(missing["Reason"], str(missing["Reason"]))


def has_only_gaps(answer: Json) -> bool:
    """Return whether an answer is complete apart from gaps in the past."""
    return {missing["Reason"] for missing in answer["Lacking"]} == {"gap"} and not (answer["Hidden"] or answer["Truncated"])


def describe_coverage(answer: Json) -> str:
    """Return sentences that state the period of a result, and which data is missing from it."""
    until = f"{_format_span(answer['To'], answer['Time'])} ago" if answer.get("Time", "") > answer["To"] else "now"
    sentences = [
        f"This report covers the period from {answer['From']} until {until} ({_format_span(answer['From'], answer['To'])})."
    ]
    if has_only_gaps(answer):
        sentences.append(f"It is complete since {max(missing['To'] for missing in answer['Lacking'])}, and has gaps before that.")
    elif lacking := dict.fromkeys(
        f"{name_missing_source(missing)} ({explain_missing_source(missing)})" for missing in answer["Lacking"]
    ):
        sentences.append(f"Data is missing from {format_names(list(lacking))}.")
    if answer["Hidden"]:
        sentences.append("Services and nodes that your token cannot read are omitted.")
    if answer["Truncated"]:
        sentences.append("Only the latest callers are shown, because there are too many.")
    if len(sentences) == 1:
        sentences.append(f"All agents have reported{'' if answer['Complete'] else ', but the period is shorter than requested'}.")
    return " ".join(sentences)


def _format_span(start: str, end: str) -> str:
    return format_seconds((datetime.fromisoformat(end) - datetime.fromisoformat(start)).total_seconds())
