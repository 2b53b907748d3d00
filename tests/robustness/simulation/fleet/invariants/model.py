"""Model of the services and checks of one agent, and of the instances that are healthy.

It is written from these rules, and shares no code with the agent:

- An instance is healthy if all its checks and all checks of its node pass.
- IDs that differ only in letter case are one ID. A registration replaces the service or check with its ID. If that check
  belongs to another service, it continues under an ID with the prefix `duplicate:`. Updates of the old ID still reach it.
- A new check is critical, unless its definition has a status. A check that is registered again for the same service may keep
  its status. A check whose address is broken fails.
- A reload or a start applies the files, and removes what earlier files defined. A file cannot be rejected at a start. So if
  the ID of a check is reserved or used twice, the check may be replaced, or run under an ID with the prefix `duplicate:`.
- After the token of a registration was deleted, the instance may be missing or outdated. It is still never returned if it fails.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Final

PASSING: Final = "passing"
CRITICAL: Final = "critical"
TTL: Final = "ttl"
MAINTENANCE: Final = "maintenance"
RESERVED_CHECK_IDS: Final = ("serfhealth", "_node_maintenance", "_service_maintenance:web")


def fold(name: str) -> str:
    return name.lower()


@dataclass(frozen=True)
class CheckDefinition:
    """`kind` is `ttl`, `maintenance`, `tcp` or `http`. `target` is the number of a target, or a broken address."""

    id: str
    kind: str = TTL
    target: int | str = 0
    status: str = ""


@dataclass(frozen=True)
class ServiceDefinition:
    """Every definition has a port of its own, by which the responses identify it. Its only tag is that number too."""

    id: str
    name: str
    checks: tuple[CheckDefinition, ...]
    stage: str = ""
    """Value of the metadata `stage`. Empty: the key is missing."""
    has_tag_override: bool = False
    port: int = 0
    token: str = ""

    def list_checks(self) -> list[tuple[str, CheckDefinition]]:
        """Return the checks with their IDs, which have Consul's defaults."""
        suffixes = [f":{number + 1}" for number in range(len(self.checks))] if len(self.checks) > 1 else [""]
        return [(check.id or f"service:{self.id}{suffix}", check) for check, suffix in zip(self.checks, suffixes, strict=False)]


@dataclass
class Check:
    """`service` is the folded ID of its service, or empty. `statuses` has two values while it is open which one the agent has."""

    id: str
    definition: CheckDefinition
    service: str
    token: str
    is_from_file: bool = False
    statuses: set[str] = field(default_factory=set)
    is_reported: bool = False

    def inherit(self, old: Check | None) -> None:
        """Set the first status. `old` is the check that this one replaces."""
        self.statuses = {self.definition.status or CRITICAL}
        if old is None or old.service != self.service:
            return
        if (old.id, old.definition) == (self.id, self.definition):
            self.statuses, self.is_reported = set(old.statuses), old.is_reported
        else:
            self.statuses |= old.statuses | {CRITICAL}


def _locate(check_id: str, service: str) -> tuple[str, str]:
    """Return the ID that a check has in its definition, and the folded ID of its service."""
    return check_id.replace("duplicate:", ""), fold(service)


@dataclass
class NodeModel:
    """The keys of all dicts are folded IDs."""

    services: dict[str, ServiceDefinition] = field(default_factory=dict)
    checks: dict[str, Check] = field(default_factory=dict)
    files: dict[str, ServiceDefinition] = field(default_factory=dict)
    from_files: set[str] = field(default_factory=set)

    def put_service(self, service: ServiceDefinition, *, replace_checks: bool) -> None:
        key, checks = fold(service.id), service.list_checks()
        self.services[key] = service
        self.from_files.discard(key)
        if replace_checks:
            kept = {fold(check_id) for check_id, _ in checks} | {f"_service_maintenance:{key}"}
            self.checks = {name: check for name, check in self.checks.items() if check.service != key or name in kept}
        for check_id, check in checks:
            self.put_check(check_id, check, key, service.token)

    def put_check(self, check_id: str, definition: CheckDefinition, service: str, token: str) -> None:
        check = Check(check_id, definition, service, token)
        old = self.checks.get(fold(check_id))
        check.inherit(old)
        for key, other in list(self.checks.items()):
            if other is not old and _locate(other.id, other.service) == (check_id, service):
                del self.checks[key]
        if old is not None and service and old.service not in ("", service):
            new_id = f"duplicate:{old.id}"
            while fold(new_id) in self.checks:
                new_id = f"duplicate:{new_id}"
            self.checks[fold(new_id)] = replace(old, id=new_id, statuses=old.statuses | {CRITICAL}, is_reported=False)
        self.checks[fold(check_id)] = check

    def report(self, check_id: str, status: str) -> None:
        for check in self.checks.values():
            if check.definition.kind == TTL and check_id in (check.id, _locate(check.id, check.service)[0]):
                check.statuses, check.is_reported = {status}, True

    def remove_service(self, key: str) -> None:
        self.services.pop(key, None)
        self.from_files.discard(key)
        self.checks = {name: check for name, check in self.checks.items() if check.service != key}

    def apply_files(self, actual: Iterable[tuple[str, str]]) -> None:
        """Apply a reload. `actual` has the ID and service of the agent's checks, and decides only how conflicts end."""
        for key in self.from_files - self.files.keys():
            self.remove_service(key)
        replaced = self.files.keys() & self.services.keys() - self.from_files
        self.services |= self.files
        self.from_files = set(self.files)
        old = self.checks
        self.checks = {key: check for key, check in old.items() if check.definition.kind == MAINTENANCE}
        wanted = {_locate(c.id, c.service): c for key, c in old.items() if not c.is_from_file and key not in self.checks}
        for key, service in self.files.items():
            for check_id, definition in service.list_checks():
                wanted[check_id, key] = Check(check_id, definition, key, service.token, is_from_file=True)
        uses = Counter([*RESERVED_CHECK_IDS, *(fold(check_id) for check_id, _ in wanted)])
        outcomes = {_locate(check_id, service): check_id for check_id, service in actual}
        for place, check in wanted.items():
            is_open = uses[fold(place[0])] > 1 or (check.service in replaced and not check.is_from_file)
            if is_open and place not in outcomes:
                continue
            check_id = outcomes.get(place, check.id)
            new = Check(check_id, check.definition, check.service, check.token, check.is_from_file)
            new.inherit(old.get(fold(check_id)) if check.is_from_file else check)
            self.checks[fold(check_id)] = new

    def restart(self, actual: Iterable[tuple[str, str]]) -> None:
        """Apply a restart. Only the reported status of a TTL check is certain to survive it."""
        self.apply_files(actual)
        for check in self.checks.values():
            if not check.is_reported:
                check.statuses |= {CRITICAL, check.definition.status or CRITICAL}

    def run_checks(self, targets_up: set[int], *, is_certain: bool) -> None:
        """Apply the results of the checks with an interval. Without `is_certain`, they may not have run yet."""
        for check in self.checks.values():
            if check.definition.kind not in (TTL, MAINTENANCE):
                result = {PASSING if check.definition.target in targets_up else CRITICAL}
                check.statuses = result if is_certain else check.statuses | result

    def list_checks_of(self, key: str) -> list[Check]:
        return [check for check in self.checks.values() if check.service in (key, "")]

    def can_be_healthy(self, key: str) -> bool:
        return all(PASSING in check.statuses for check in self.list_checks_of(key))

    def is_healthy(self, key: str) -> bool:
        return all(check.statuses == {PASSING} for check in self.list_checks_of(key))

    def list_tokens_of(self, key: str) -> set[str]:
        return {self.services[key].token, *(check.token for check in self.list_checks_of(key))}
