"""Bugs that earlier versions had, planted one at a time. Generated histories must find them without a step for the purpose."""

import contextlib
from collections.abc import Iterator
from typing import Any, Final
from unittest import mock

from discovery.features.ranges.logic.freshness import Freshness
from discovery.local import services
from discovery.local.tag_overrides import TagOverrides
from discovery.model.filters import evaluation
from discovery.raft.core import Raft
from discovery.server.leader.reconcile import Reconciler
from discovery.server.replication.disk_watch import DiskWatch, WriteTimes
from discovery.telemetry import Metrics

_CREATE_RAFT: Final = Raft.__init__
_ADD_SERVICE: Final = services.LocalState.add_service


def _trust_empty_log(raft: Raft, *arguments: Any, **keywords: Any) -> None:
    _CREATE_RAFT(raft, *arguments, **keywords)
    raft._rebuild_id = 0


def _replace_maintenance(*arguments: Any, **keywords: Any) -> None:
    with mock.patch.object(services, "SERVICE_MAINTENANCE_PREFIX", "no such prefix"):
        _ADD_SERVICE(*arguments, **keywords)


async def _keep_former_server(reconciler: Reconciler, client: object) -> bool:
    return True


BUGS: Final[dict[str, dict[tuple[object, str], object]]] = {
    "lost-log-votes": {(Raft, "__init__"): _trust_empty_log},
    "lost-log-never-returns": {(Raft, "_begin_rebuild"): lambda raft: None},
    "range-trusts-stuck-server": {(Freshness, "list_fresher"): lambda freshness, now: []},
    "filter-matches-missing-key": {
        (evaluation, "_match_map_value"): lambda key, matches: lambda mapping: key not in mapping or matches(mapping[key])
    },
    "registration-ends-maintenance": {(services.LocalState, "add_service"): _replace_maintenance},
    "new-tags-reverted": {
        (TagOverrides, "is_pending"): lambda overrides, service_id: False,
        (TagOverrides, "may_adopt"): lambda overrides, remote: remote.enable_tag_override,
    },
    "bad-disk-keeps-leading": {(DiskWatch, "find_successor"): lambda watch: None},
    "slow-disk-keeps-leading": {(WriteTimes, "at_least"): 0.0},
    "former-server-stays": {(Reconciler, "_remove_former_server"): _keep_former_server},
    "follower-reports-unhealthy": {(Metrics, "_leader_gauge"): Metrics._gauge},
}
"""Replacements by owner and attribute, for each name."""


@contextlib.contextmanager
def plant(name: str | None) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for (owner, attribute), replacement in BUGS[name].items() if name else ():
            stack.enter_context(mock.patch.object(owner, attribute, replacement))
        yield
