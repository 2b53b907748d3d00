"""Selection of the instances that a prepared query returns. Source: Consul documentation (prepared queries)."""

from collections.abc import Sequence

from discovery.base.identifiers import fold
from discovery.model.records import FAILING, CheckServiceNode, NodeService, QueryService

from .lookup import has_meta


def filter_healthy(nodes: Sequence[CheckServiceNode], wanted: QueryService) -> list[CheckServiceNode]:
    """Return the instances whose checks `wanted` accepts or ignores."""
    ignored = set(map(fold, wanted.ignore_check_ids or ()))
    return [node for node in nodes if _is_healthy(node, wanted, ignored)]


def _is_healthy(node: CheckServiceNode, wanted: QueryService, ignored: set[str]) -> bool:
    for check in node.checks:
        if ignored and fold(check.check_id) in ignored:
            continue
        if check.status in FAILING or (wanted.only_passing and check.status != "passing"):
            return False
    return True


def filter_matching(nodes: Sequence[CheckServiceNode], wanted: QueryService) -> list[CheckServiceNode]:
    """Return the instances that have the tags and the metadata of `wanted`. A tag that begins with `!` must be absent."""
    required = {tag.lower() for tag in wanted.tags or () if not tag.startswith("!")}
    excluded = {tag.lstrip("!").lower() for tag in wanted.tags or () if tag.startswith("!")}

    def matches(service: NodeService) -> bool:
        tags = {tag.lower() for tag in service.tags}
        return required <= tags and excluded.isdisjoint(tags) and has_meta(service.meta, wanted.service_meta)

    return [node for node in nodes if matches(node.service)]
