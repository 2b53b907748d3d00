"""Connection of the DNS server to the agent's mode and its local services."""

from functools import partial
from pathlib import Path

from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.config.options import Options
from discovery.dns.lookup_limits import limit_wait
from discovery.dns.stale_cache import LocalAgent
from discovery.local.services import LocalState
from discovery.model.records import CONSUL_SERVICE, CheckServiceNode
from discovery.model.rpc.delegate import WatchedReply
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryOptions

from .mode import AgentMode


class LookupDelegate:
    """Implementation of `dns.interfaces.DnsDelegate`."""

    def __init__(self, mode: AgentMode) -> None:
        self._mode = mode

    async def call_watched[QueryT: QueryOptions, Reply](
        self, method: Method[QueryT, Reply], request: QueryT
    ) -> WatchedReply[Reply]:
        if request.min_query_index:
            return await self._mode.delegate.call_watched(method, request)
        reply = self._mode.delegate.read_now(method, request, watched=True)
        if reply is not None:
            return reply
        return await limit_wait(self._mode, self._mode.look_up(method, request))

    def holds_lease(self) -> bool:
        return self._mode.delegate.holds_lease()


def describe_agent(options: Options, mode: AgentMode, local: LocalState, data_dir: Path | None) -> LocalAgent:
    return LocalAgent(
        datacenter=options.datacenter,
        data_dir=data_dir,
        cluster=mode.cluster,
        correct=partial(_correct_instance, local, fold(options.node_name)),
        is_catching_up=lambda: options.server and mode.delegate.leader_contact() is None,
        has_found_servers=mode.has_found_servers,
        has_acls=options.acl.enabled,
        denies_unchecked_tokens=options.acl.down_policy == "deny",
    )


def _correct_instance(local: LocalState, node: str, instance: CheckServiceNode) -> CheckServiceNode | None:
    """Return an instance with its current definition and checks if it is on `node`, or None if it was deregistered there."""
    if fold(instance.node.node) != node or instance.service.service == CONSUL_SERVICE:
        return instance
    registered = local.service_entries.get(instance.service.id)
    if registered is None or fold(registered.service.service) != fold(instance.service.service):
        return None
    service = registered.service
    if service.enable_tag_override:
        service = replace(service, tags=instance.service.tags)
    stored = {check.check_id: check for check in instance.checks}
    checks = []
    for check_id in (*local.check_ids_of(""), *local.check_ids_of(service.id)):
        entry = local.check_entries[check_id]
        # After a restart, a check can be critical only because it has not run yet.
        checks.append(entry.check if entry.has_result or entry.is_result_restored else stored.get(check_id, entry.check))
    return CheckServiceNode(instance.node, service, checks)
