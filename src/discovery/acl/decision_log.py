"""Record of decisions in memory: the latest denials, and in report mode all permissions that requests need.

In report mode, requests are allowed even if a permission is missing. So operators can write the policies of a running cluster
before its ACLs take effect. `suggest` turns the recorded permissions into a policy.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from discovery.base.bounded_map import BoundedMap

from .authorizer import RESOURCES, Authorizer
from .permissions import ACL, KEY, Access, Permission

_MAX_REFUSALS: Final = 1000
_MAX_TOKENS: Final = 200
_MAX_NEEDS: Final = 2000
"""Maximum number of different permissions that are recorded for one token."""


class Refusal(msgspec.Struct, frozen=True):
    """Missing permission of a token. `count` requests needed it, the latest at `time` (seconds since 1970)."""

    accessor_id: str
    permission: Permission
    count: int
    time: float


class DecisionLog:
    """An agent's latest ACL denials, and the permissions that requests needed. `clock` returns seconds since 1970."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.counts: Counter[tuple[str, Access]] = Counter()
        """Number of denials by resource and access, since the start of the agent."""
        self._clock = clock
        self._refusals: BoundedMap[tuple[str, Permission], Refusal] = BoundedMap(_MAX_REFUSALS)
        self._needs: BoundedMap[str, BoundedMap[Permission, bool]] = BoundedMap(_MAX_TOKENS)

    def add_refusal(self, accessor_id: str, permission: Permission) -> bool:
        """Record a missing permission. Return whether it is new, so that the caller can log it once."""
        self.counts[permission.resource, permission.access] += 1
        previous = self._refusals.get((accessor_id, permission))
        count = 1 if previous is None else previous.count + 1
        self._refusals.put((accessor_id, permission), Refusal(accessor_id, permission, count, self._clock()))
        return previous is None

    def refusals(self) -> list[Refusal]:
        """Return the latest denials, the most recent first."""
        return list(reversed(self._refusals.values()))

    def add_need(self, accessor_id: str, permission: Permission) -> None:
        """Record a permission that a request needs, whether or not its token has it."""
        needs = self._needs.get(accessor_id)
        if needs is None:
            needs = BoundedMap(_MAX_NEEDS)
            self._needs.put(accessor_id, needs)
        if len(needs) < _MAX_NEEDS and not needs.get(permission):
            needs.put(permission, True)

    def needs(self, accessor_id: str) -> list[Permission]:
        """Return the permissions that requests with this token have needed, for `suggest`."""
        needs = self._needs.get(accessor_id)
        return list(needs.keys()) if needs else []


class ReportingAuthorizer(Authorizer):
    """Authorizer for report mode: it allows requests despite missing permissions, and records the needed and missing permissions.

    Permissions for the resource `acl`, which also protects snapshots, are still enforced. Otherwise anyone could read token
    secrets, and use them after report mode has ended.
    """

    __slots__ = ("_accessor_id", "_actual", "_log")

    def __init__(self, actual: Authorizer, accessor_id: str, log: DecisionLog) -> None:
        self.key = f"report:{accessor_id}:{actual.key}"
        self.allows_by_default = actual.allows_by_default
        self._resources = actual._resources
        self._actual = actual
        self._accessor_id = accessor_id
        self._log = log

    @property
    def actual(self) -> Authorizer:
        return self._actual

    def allows(self, resource: str, access: Access, name: str = "") -> bool:
        return self._report(Permission(resource, access, name), self._actual.allows(resource, access, name))

    def allows_tree(self, access: Access, prefix: str) -> bool:
        return self._report(Permission(KEY, access, prefix, is_prefix=True), self._actual.allows_tree(access, prefix))

    @property
    def connects_by_default(self) -> bool:
        return True

    def allows_all(self, resource: str, access: Access) -> bool:
        """Return False, so that the caller checks each name and all of them are recorded."""
        return False

    def allows_any(self, access: Access, resources: Iterable[str] = RESOURCES) -> bool:
        return any(resource != ACL or self._actual.allows_any(access, [ACL]) for resource in resources)

    def _report(self, permission: Permission, is_allowed: bool) -> bool:
        self._log.add_need(self._accessor_id, permission)
        if is_allowed or permission.resource == ACL:
            return is_allowed
        self._log.add_refusal(self._accessor_id, permission)
        return True
