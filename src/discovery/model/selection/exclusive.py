"""Exclusive names: services of which a lookup returns at most one instance, the *holder*. All others are *standbys*.

The servers decide on the holder (`state/catalog/claims.py`), and mark every instance of the service. So an agent recognizes a
standby even if a token, a tag or a filter has hidden the holder. It never chooses by itself: instances without a mark, such as
those from Consul's servers, are selected like those of any other service.
"""

from collections.abc import Iterable
from operator import attrgetter
from typing import Final

from discovery.model.mesh.service_kinds import CONNECT_PROXY
from discovery.model.records import FAILING, CheckServiceNode, NodeService

EXCLUSIVE_KEY: Final = "exclusive"
HOLDER: Final = "holder"
STANDBY: Final = "standby"
TRUE_TEXTS: Final = frozenset({"1", "t", "T", "true", "True", "TRUE"})

_get_mark: Final = attrgetter("exclusive")


def asks_for_exclusive(service: NodeService) -> bool:
    """Return whether an instance makes its name exclusive. A sidecar only has a copy of its parent's metadata."""
    return service.meta is not None and service.meta.get(EXCLUSIVE_KEY) in TRUE_TEXTS and service.kind != CONNECT_PROXY


def is_exclusive(instances: Iterable[CheckServiceNode]) -> bool:
    return any(map(_get_mark, instances))


def find_holder(instances: Iterable[CheckServiceNode]) -> CheckServiceNode | None:
    return next((each for each in instances if each.exclusive == HOLDER), None)


def list_rivals(instances: Iterable[CheckServiceNode]) -> list[CheckServiceNode]:
    """Return the standbys without a critical check. One of them gets the name if the holder fails."""
    return [each for each in instances if each.exclusive == STANDBY and all(one.status not in FAILING for one in each.checks)]
