"""Warning of `maint` and `services drain` when a service or tag that is in use loses its last healthy instance."""

import shlex
import sys
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Final

from discovery.api_client.callers import PATH, describe_callers, has_match
from discovery.api_client.client import Client, Params, RequestError, Response
from discovery.api_client.errors import EndpointError
from discovery.base.identifiers import fold
from discovery.model.read_purposes import COUNTING_HEADER
lazy from discovery.api_client.replies import decode_reply
lazy from discovery.model.records import CheckServiceNode

from .flags import program_name
from .output import escape_unprintable

_IN_USE_DAYS: Final = 7
_WARNING_SECONDS: Final = 4.0
"""Maximum time for all requests of `warn_of_last_instances`. The servers wait three seconds for a silent datacenter."""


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
        names = names or self._read_names(node)
        if not node:
            nodes = [check["Node"] for check in self._get("/v1/agent/checks").json().values()]
            node = str(nodes[0] if nodes else self._get("/v1/agent/self").json()["Config"]["NodeName"])
        for name in sorted({fold(name): name for name in names}.values()):
            response = self._get(f"/v1/health/service/{name}")
            taken, left = self._list_healthy_tags(node, response)
            if taken is not None and all(has_match(",".join(tags), left) for tags in taken):
                continue
            answer = self._get(PATH, {"service": name, "since": f"{_IN_USE_DAYS}d"}).json()
            rows = [row for row in answer["Callers"] if not (row["Peer"] or has_match(row["Tag"], left))]
            if rows := [row for row in rows if not left or taken is None or has_match(row["Tag"], taken)]:
                tags = f" with the tag {' or '.join(sorted({row['Tag'] for row in rows}))}" if left else ""
                is_filtered = "x-consul-results-filtered-by-acls" in response.headers
                yield (
                    f"{name} has no healthy instance left{tags}{' that your token may read' * is_filtered}, but it is in use by "
                    f"{describe_callers(answer | {'Callers': rows})}. "
                    f'Run "{program_name()} callers {shlex.quote(name)}" for details.'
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
        return [service["Service"] for service in services if self._is_changed(service["ID"])]

    def _is_changed(self, service_id: str) -> bool:
        return not self._ids or fold(service_id) in self._ids

    def _list_healthy_tags(self, node: str, response: Response) -> tuple[list[list[str]] | None, list[list[str]]]:
        """Return the tags of the changed and of the other healthy instances, whether or not the catalog has the change yet."""
        added = "_service_maintenance:" if self._ids else "_node_maintenance"
        changed = []
        left = []
        for instance in decode_reply(response, list[CheckServiceNode]):
            tags = instance.service.tags
            failed = [check.check_id for check in instance.checks if check.status not in ("passing", "warning")]
            if fold(instance.node.node) == fold(node) and self._is_changed(instance.service.id):
                changed.append((tags, all(check_id.startswith(added) for check_id in failed)))
            elif not failed:
                left.append(tags)
        # After a drain without a waiting time, the instances may be gone.
        return ([tags for tags, was_healthy in changed if was_healthy] if changed else None), left
