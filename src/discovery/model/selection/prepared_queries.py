"""Selection of the instances that a prepared query returns. Source: Consul documentation (prepared queries)."""

from collections.abc import Sequence

from discovery.base.identifiers import fold
from discovery.model.records import FAILING, CheckServiceNode, NodeService, PreparedQuery, QueryService
from discovery.model.rpc.requests import Panic, PreparedQueryExecuteResponse
from discovery.model.selection.instances import Policy, Selection, decide_panic, has_meta, select_instances


def build_policy(wanted: QueryService) -> Policy:
    """Return which checks a prepared query accepts or ignores. It never prefers a zone."""
    return Policy(wanted.only_passing, frozenset(map(fold, wanted.ignore_check_ids or ())))


def select_for_query(service: Sequence[CheckServiceNode], wanted: QueryService) -> Selection:
    """Select from all instances of a service."""
    policy = build_policy(wanted)
    return select_instances(filter_matching(service, wanted), policy, decide_panic(service, policy.ignored_checks))


def select_again(response: PreparedQueryExecuteResponse, current: Sequence[CheckServiceNode | None]) -> list[CheckServiceNode]:
    """Return the instances of a response that its query still accepts. `current` has the state of each, or None if it is gone."""
    panic = Panic(response.is_panic, response.is_panic)

    def is_accepted(stored: CheckServiceNode, now: CheckServiceNode) -> bool:
        # Consul and 0.7.0 do not send the policy, but it ignores the checks that were already failing.
        ignored = [*(response.ignore_check_ids or ()), *(each.check_id for each in stored.checks if each.status in FAILING)]
        return bool(select_instances([now], Policy(response.only_passing, frozenset(map(fold, ignored))), panic).instances)

    pairs = zip(response.nodes or (), current, strict=True)
    return [now for stored, now in pairs if now is not None and (now is stored or is_accepted(stored, now))]


def filter_matching(nodes: Sequence[CheckServiceNode], wanted: QueryService) -> list[CheckServiceNode]:
    """Return the instances that have the tags and the metadata of `wanted`. A tag that begins with `!` must be absent."""
    required = {tag.lower() for tag in wanted.tags or () if not tag.startswith("!")}
    excluded = {tag.lstrip("!").lower() for tag in wanted.tags or () if tag.startswith("!")}

    def matches(service: NodeService) -> bool:
        tags = {tag.lower() for tag in service.tags}
        return required <= tags and excluded.isdisjoint(tags) and has_meta(service.meta, wanted.service_meta)

    return [node for node in nodes if matches(node.service) and has_meta(node.node.meta, wanted.node_meta)]


def may_end_with(query: PreparedQuery, suffixes: tuple[str, ...]) -> bool:
    """Return whether `query` may answer to a name with one of `suffixes`, which are in lower case and begin with a dot."""
    return fold(query.name).endswith(suffixes) or matches_several_labels(query)


def matches_several_labels(query: PreparedQuery) -> bool:
    """Return whether `query` is a template that matches names with dots. Any name may then have a matching name below it."""
    return bool(query.template.type) and ("." in query.name or "\\." in query.template.regexp or "[.]" in query.template.regexp)
