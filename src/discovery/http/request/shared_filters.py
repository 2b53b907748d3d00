"""Filter expressions that a client sends with all its requests, including those for which Consul ignores them."""

from typing import Final

from discovery.model.agent import AgentService, MemberInfo
from discovery.model.records import CheckServiceNode, HealthCheck, Node, NodeService, ServiceNode
from discovery.model.rpc.requests import NodeInfo
from discovery.syntax.filters.evaluation import compile_filter
from discovery.syntax.filters.syntax import FilterError
from discovery.tasks import Pauses
from discovery.tasks.filtering import load_parser

_FILTERED_BY_CONSUL: Final = (CheckServiceNode, ServiceNode, HealthCheck, Node, NodeService, AgentService, NodeInfo, MemberInfo)


async def is_for_other_records(expression: str) -> bool:
    """Return whether an expression fits the records of the catalog or the agent. If not, it has a mistake such as a typo."""
    await load_parser()
    pauses = Pauses()
    for record_type in _FILTERED_BY_CONSUL:
        try:
            compile_filter(expression, record_type)
        except FilterError:
            await pauses.pause_if_due()
        else:
            return True
    return False
