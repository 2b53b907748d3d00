"""Recorded decisions of several agents in one list, for operators who write policies."""

from collections.abc import Iterable
from typing import Any

import msgspec

from discovery.model.acl import AccessDecisions, NeededPermission, RefusedPermission

from .decision_log import DecisionLog
from .permissions import Permission


def report(log: DecisionLog, accessor_id: str) -> AccessDecisions:
    """Return the ACL denials in `log`, and the permissions that requests with the token `accessor_id` have needed."""
    refused = [
        RefusedPermission(**_to_fields(item.permission), accessor_id=item.accessor_id, count=item.count, time=int(item.time))
        for item in log.refusals()
    ]
    return AccessDecisions(refused, [NeededPermission(**_to_fields(permission)) for permission in log.needs(accessor_id)])


def _to_fields(permission: Permission) -> dict[str, Any]:
    return msgspec.structs.asdict(permission) | {"access": permission.access.name.lower()}


def merge(replies: Iterable[AccessDecisions]) -> AccessDecisions:
    """Combine the decisions of several agents. Merge denials with the same token and permission, newest first."""
    refused: dict[RefusedPermission, RefusedPermission] = {}
    needed: dict[NeededPermission, None] = {}
    unreachable: list[str] = []
    for reply in replies:
        for item in reply.refused or ():
            key = msgspec.structs.replace(item, count=0, time=0)
            known = refused.get(key, key)
            refused[key] = msgspec.structs.replace(item, count=known.count + item.count, time=max(known.time, item.time))
        needed.update(dict.fromkeys(reply.needed or ()))
        unreachable += reply.unreachable or ()
    return AccessDecisions(sorted(refused.values(), key=lambda item: -item.time), list(needed), unreachable)
