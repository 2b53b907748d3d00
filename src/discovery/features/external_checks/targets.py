"""Selection of the checks to run from the catalog. Source of names and defaults: consul-esm."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from discovery.model.definitions import CheckSpec
from discovery.model.duration import Duration
from discovery.model.records import PING_CHECK_ID, SERF_CHECK_ID, CheckDefinition, HealthCheck, Node
from discovery.tasks import in_batches

from .assignment import CheckKey

_PING_CHECK_NAME: Final = "External Node Status"
_PING_SPEC: Final = CheckSpec(interval=Duration.from_seconds(10))
_DEFAULT_INTERVAL: Final = Duration.from_seconds(30)
_NETWORK_FIELDS: Final = (
    "http", "header", "method", "body", "disable_redirects", "tcp", "tcp_use_tls", "udp", "grpc", "grpc_use_tls",
    "h2ping", "h2ping_use_tls", "tls_skip_verify", "tls_server_name",
)  # fmt: skip
"""Fields that are copied from a definition. A registration in the catalog must never start a program on an agent."""


class Target(NamedTuple):
    """Check as the catalog has it, and how to run it. With `ping_host`, `spec` contains only the interval."""

    check: HealthCheck
    spec: CheckSpec
    ping_host: str = ""


async def find_targets(nodes: Sequence[Node], checks: Sequence[HealthCheck]) -> dict[CheckKey, Target]:
    """Return the network checks and pings of external nodes. Skip nodes with an agent, which owns their checks."""
    stored = {(check.node, check.check_id): check async for batch in in_batches(checks) for check in batch}
    targets = {}
    async for batch in in_batches(checks):
        for check in batch:
            if (check.node, SERF_CHECK_ID) not in stored and (spec := _to_spec(check.definition)):
                targets[check.node, check.check_id] = Target(check, spec)
    async for node_batch in in_batches(nodes):
        for node in node_batch:
            if (node.node, SERF_CHECK_ID) not in stored and node.address and (node.meta or {}).get("external-probe") == "true":
                key = node.node, PING_CHECK_ID
                check = stored.get(key) or HealthCheck(node=node.node, check_id=PING_CHECK_ID, name=_PING_CHECK_NAME)
                targets[key] = Target(check, _PING_SPEC, node.address)
    return targets


def _to_spec(definition: CheckDefinition) -> CheckSpec | None:
    if not (definition.http or definition.tcp or definition.udp or definition.grpc or definition.h2ping):
        return None
    return CheckSpec(
        interval=definition.interval or _DEFAULT_INTERVAL,
        timeout=definition.timeout or Duration(),
        deregister_critical_service_after=definition.deregister_critical_service_after or Duration(),
        output_max_size=max(definition.output_max_size, 0),
        **{name: getattr(definition, name) for name in _NETWORK_FIELDS},
    )
