"""Connection of the DNS server to the agent's mode and its local services."""

from functools import partial
from typing import Final

from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.config.options import Options
from discovery.dns.server import LocalAgent
from discovery.local.services import LocalState
from discovery.model.records import CONSUL_SERVICE, PASSING, SERF_CHECK_ID, CheckServiceNode
from discovery.model.rpc.delegate import WatchedReply
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryOptions
from discovery.reads.timeouts import limit_wait

from .mode import AgentMode

_CONTACT_NS: Final = 10**9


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


def describe_agent(options: Options, mode: AgentMode, local: LocalState) -> LocalAgent:
    """Return what DNS needs from the agent, and let the records apply the agent's own checks."""
    mode.records.correct = partial(_correct_instance, local, fold(options.node_name))
    return LocalAgent(
        is_catching_up=lambda: options.server and mode.delegate.leader_contact() is None,
        sees_changes=lambda: (found := mode.delegate.leader_contact()) is not None and found.known and found.age < _CONTACT_NS,
        wait_for_servers=mode.wait_for_servers,
        down_policy=options.acl.down_policy,
    )


def _correct_instance(local: LocalState, node: str, instance: CheckServiceNode) -> CheckServiceNode | None:
    """Return an instance with its current definition and checks if it is on `node`, or None if it was deregistered there."""
    if fold(instance.node.node) != node or instance.service.service == CONSUL_SERVICE:
        return instance
    registered = local.service_entries.get(instance.service.id)
    if registered is None or fold(registered.service.service) != fold(instance.service.service):
        return None
    tags = instance.service.tags if registered.service.enable_tag_override else registered.service.tags
    indexes = {"create_index": instance.service.create_index, "modify_index": instance.service.modify_index}
    stored = {check.check_id: check for check in instance.checks}
    # This agent is alive, whatever the servers have last said.
    checks = [check for check in instance.checks if check.check_id == SERF_CHECK_ID and check.status == PASSING]
    for check_id in (*local.check_ids_of(""), *local.check_ids_of(registered.service.id)):
        entry = local.check_entries[check_id]
        known = stored.get(check_id, entry.check)
        # After a restart, a check can be critical only because it has not run yet.
        checks.append(
            entry.check if (entry.has_result or entry.is_result_restored) and entry.check.status != known.status else known
        )
    return CheckServiceNode(instance.node, replace(registered.service, tags=tags, **indexes), checks, instance.exclusive)
