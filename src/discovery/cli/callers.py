"""Sentences about the callers of a service, for `callers`, `status NAME`, `maint` and `services drain`.

These commands belong to the core and to two features, so they share this module, which knows only the JSON of `/v1/callers`.
A text that says that no one has asked must continue with `describe_coverage`.
"""

import shlex
import sys
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, Final, TypeAlias

from discovery.api_client.client import Client, Params, RequestError, Response
from discovery.api_client.errors import EndpointError
from discovery.model.identifiers import fold
from discovery.model.purposes import COUNTING_HEADER

from .flags import program_name
from .output import escape_unprintable, format_names, format_seconds

Json: TypeAlias = dict[str, Any]

PATH: Final = "/v1/callers"
_REASONS: Final = {
    "down": "agent is down",
    "off": "feature is off",
    "consul": "runs Consul",
    "dropped": "dropped entries",
    "silent": "does not report",
    "gap": "did not count for a time",
    "datacenter": "does not answer, or has the feature off",
    "peers": "their lookups are not visible here",
}
_IN_USE_DAYS: Final = 7
_WARNING_SECONDS: Final = 4.0
"""Maximum time for all requests of `warn_of_last_instances`. The servers wait three seconds for a silent datacenter."""


def name_caller(caller: Json) -> str:
    """Return the machine that has asked: its node, or else its address."""
    name: str = (caller["AddressNode"] or caller["Address"]) if caller["Address"] else caller["Node"]
    return name if caller["NodeDatacenter"] == caller["Datacenter"] else f"{name} in {caller['NodeDatacenter']}"


def sort_by_last_use(callers: Sequence[Json]) -> list[Json]:
    """Return the open watches first, and then the latest lookups."""
    return sorted(callers, key=lambda caller: (caller["Open"], caller["Last"]), reverse=True)


def format_last_use(caller: Json, answer: Json) -> str:
    """Return a text such as `5 min ago`. The age is by the server's clock."""
    return "now (open)" if caller["Open"] else f"{_format_span(caller['Last'], answer['To'])} ago"


def describe_callers(answer: Json) -> str:
    """Return the machines of an answer that has callers, and the time of the last lookup, as a part of a sentence."""
    callers = sort_by_last_use(answer["Callers"])
    names = format_names(list(dict.fromkeys(map(name_caller, callers))))
    last = "a watch or stream is open" if callers[0]["Open"] else f"the last lookup was {format_last_use(callers[0], answer)}"
    return f"{names}; {last}"


def name_lack(lack: Json) -> str:
    """Return the agent, the datacenter or the peers that an item of `Lacking` stands for."""
    if lack["Reason"] == "datacenter":
        return f"datacenter {lack['Datacenter']}"
    return "cluster peers" if lack["Reason"] == "peers" else lack["Node"] or "a hidden node"


def explain_lack(lack: Json) -> str:
    reason: str = lack["Reason"]
    return _REASONS.get(reason, reason)


def describe_coverage(answer: Json) -> str:
    """Return sentences with the period of an answer, and with all that it lacks."""
    sentences = [f"The answer covers {_format_span(answer['From'], answer['To'])}, since {answer['From']}."]
    if lacking := dict.fromkeys(f"{name_lack(lack)} ({explain_lack(lack)})" for lack in answer["Lacking"]):
        sentences.append(f"It lacks {format_names(list(lacking))}.")
    if answer["Hidden"]:
        sentences.append("It lacks the services and nodes that your token may not read.")
    if answer["Truncated"]:
        sentences.append("It has only the latest callers, because there are too many.")
    if len(sentences) == 1:
        sentences.append(f"It lacks no agent{'' if answer['Complete'] else ', but its period is shorter than requested'}.")
    return " ".join(sentences)


def _format_span(start: str, end: str) -> str:
    return format_seconds((datetime.fromisoformat(end) - datetime.fromisoformat(start)).total_seconds())


# --- Warning of `maint` and `services drain` ------------------------------------------------------------------------


def warn_of_last_instances(client: Client, response: Response, node: str, ids: Collection[str], names: Collection[str]) -> None:
    """Print a warning for each service in use whose last healthy instance a command has just put into maintenance mode.

    `response` is the one to that change. An empty `node` is that of the agent, and empty `ids` are all instances of the node.
    `names` are the services of these instances, if the command knows them.

    The change comes first, so that nothing delays it. No failure here is shown, because the command has succeeded.
    """
    if COUNTING_HEADER.lower() not in response.headers:
        return
    with suppress(RequestError, EndpointError):
        for warning in _LastInstances(client, ids).list_warnings(node, names):
            print(f"Warning: {escape_unprintable(warning)}", file=sys.stderr)


class _LastInstances:
    def __init__(self, client: Client, ids: Collection[str]) -> None:
        self._client = client._replace(empty_results=None, stale=True)
        self._ids = {fold(each) for each in ids}
        self._deadline = time.monotonic() + _WARNING_SECONDS

    def list_warnings(self, node: str, names: Collection[str]) -> Iterator[str]:
        names, node = names or self._read_names(node), node or self._read_own_node()
        for name in sorted({fold(name): name for name in names}.values()):
            instances = self._get(f"/v1/health/service/{name}")
            if not self._took_last(node, instances.json()):
                continue
            answer = self._get(PATH, {"service": name, "since": f"{_IN_USE_DAYS}d"}).json()
            if answer["Callers"]:
                is_filtered = "x-consul-results-filtered-by-acls" in instances.headers
                yield (
                    f"{name} has no healthy instance left{' that your token may read' * is_filtered}, but it is in use by "
                    f'{describe_callers(answer)}. Run "{program_name()} callers {shlex.quote(name)}" for details.'
                )

    def _get(self, path: str, params: Params | None = None) -> Response:
        if (seconds := self._deadline - time.monotonic()) <= 0:
            raise RequestError("the time for the warning is over")
        return self._client._replace(timeout_seconds=seconds).get(path, params)

    def _read_names(self, node: str) -> list[str]:
        if node:
            services = self._get(f"/v1/internal/ui/node/{node}").json()["Services"] or ()
        else:
            services = self._get("/v1/agent/services").json().values()
        return [service["Service"] for service in services if self._is_changed(service)]

    def _read_own_node(self) -> str:
        # The check of the maintenance mode names the node, even to a token without agent:read.
        nodes = [check["Node"] for check in self._get("/v1/agent/checks").json().values()]
        return str(nodes[0] if nodes else self._get("/v1/agent/self").json()["Config"]["NodeName"])

    def _is_changed(self, service: Json) -> bool:
        return not self._ids or fold(service["ID"]) in self._ids

    def _took_last(self, node: str, instances: Sequence[Json]) -> bool:
        """Return whether only the changed instances were healthy. The catalog may or may not have the change yet."""
        added = "_service_maintenance:" if self._ids else "_node_maintenance"
        were_healthy = []
        for instance in instances:
            failed = [check["CheckID"] for check in instance["Checks"] or () if check["Status"] not in ("passing", "warning")]
            if fold(instance["Node"]["Node"]) == fold(node) and self._is_changed(instance["Service"]):
                were_healthy.append(all(check_id.startswith(added) for check_id in failed))
            elif not failed:
                return False
        # After a drain without a waiting time, the instances may be gone.
        return any(were_healthy) or not were_healthy
