"""Order of the updates that bring the catalog in line with the agent. It is pure; `anti_entropy.py` makes the calls.

Copying the agent's changes can take several updates. Clients read the catalog between them, and each update can fail. In the
wrong order, they would send clients to an instance that the agent knows to be failing.

Terms:

- An *update* is one call of `Catalog.Register` or `Catalog.Deregister`. Its *outcome* is accepted, rejected (by ACLs),
  postponed (for low memory) or unknown (any other error, after which the update may or may not have taken effect).
- The *view* is what the agent believes the catalog has for its node (`diff.CatalogView`).
- A *push* sends the updates for all differences between the local state and the view. A *full sync* first reads the view again.
- To *withdraw* an instance is to deregister it from the catalog although the agent still has it.

The rule: no update makes an instance healthier than it was before, unless the agent also finds it that healthy. So failures are
sent first, a service is sent together with its checks, and the checks of the node recover last. If the servers do not accept the
update of a failing check, the agent withdraws the instance.

For example, `web` fails just as the maintenance of the node ends:

1. The critical check of `web` is sent. Ending the maintenance first would put `web` into lookups.
2. If ACLs reject that update, `web` is withdrawn with the agent's own token.
3. If an outcome is unknown, `web` may still pass in the catalog. The push ends, and a later push tries again.
4. Otherwise the maintenance check is removed.

A list of updates made in advance would not work: the next update depends on the outcomes so far, and the local state changes
during a push. So the order consists of generators (`Steps`), which yield an update, receive its outcome, and then decide again.

The rule has known exceptions:

1. After an unknown outcome, the view is a guess until the full sync that soon follows. The guess can be wrong for a check of the
   node, for the removal of a check, and for the previous address of an instance.
2. Checks of one instance that have different tokens are sent separately, in no particular order.
3. A check that moves to another service during a push, or a check of the node that recovers during it, may be sent too early.
"""

import enum
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import islice
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from discovery.acl.settings import TokenSlots
from discovery.base.identifiers import FoldedDict, fold
from discovery.model.records import CONSUL_SERVICE, CRITICAL, NODE_MAINTENANCE, PASSING, HealthCheck, Node, NodeService
from discovery.model.rpc.requests import DeregisterRequest, RegisterRequest

from . import diff
from .diff import CatalogView, NodeIdentity, SyncPlan
from .entries import FILE, CheckEntry, ServiceEntry

_BATCH_SIZE: Final = 32
_MAX_REJECTED_SYNCS: Final = 5
"""Number of consecutive full syncs with failed writes after which a failed registration stops delaying other updates.

After a service's registration has failed, the catalog may have an outdated copy of that service. The agent then holds back the
recovery of the node's checks, which could make the copy look healthy. This limit keeps it from doing so forever.
"""


class Outcome(enum.Enum):
    """Result of an update. ACLs cause `REFUSED`, and low memory `POSTPONED`. After another error, it may have taken effect."""

    ACCEPTED = enum.auto()
    REFUSED = enum.auto()
    POSTPONED = enum.auto()
    UNKNOWN = enum.auto()


class Batch(NamedTuple):
    """Group of independent parts of a push. The caller runs them concurrently, and sends back the list of their results."""

    members: list[Steps[Any]]


class Withdrawn(NamedTuple):
    """Notice that an instance was deregistered because the servers did not accept its update. The caller only logs it."""

    service_id: str


class PushAbandoned(Exception):
    """Exception that ends a push early, because an update may or may not have taken effect and it is not safe to continue."""


type Update = RegisterRequest | DeregisterRequest
type Steps[T] = Generator[Update | Batch | Withdrawn, Any, T]
"""Generator that yields the catalog updates for one part of a push.

The caller sends each update to the servers, passes the outcome to `SyncOrder.record`, and sends the outcome into the generator.
"""


def list_checks(request: RegisterRequest) -> list[HealthCheck]:
    return [request.check] if request.check else request.checks or []


class SyncOrder:
    """The agent's view of the catalog, and the logic that chooses the next catalog update from it.

    This class never modifies `services`, `checks`, `tokens` or `deferred`, but other code may change them at any `yield`.
    `deferred` has the IDs of the checks whose new output need not be sent yet.
    """

    def __init__(
        self,
        identity: NodeIdentity,
        services: Mapping[str, ServiceEntry],
        checks: Mapping[str, CheckEntry],
        check_ids_of: Callable[[str], Collection[str]],
        tokens: TokenSlots,
        deferred: Collection[str],
    ) -> None:
        self.identity = identity
        self._services = services
        self._checks = checks
        self._check_ids_of = check_ids_of
        self._tokens = tokens
        self._deferred = deferred
        self.view = CatalogView()
        self.tokens_of_services: FoldedDict[str] = FoldedDict()
        self._tokens_of_checks: FoldedDict[str] = FoldedDict()
        """Token with which this agent has registered each check, by check ID. Attempts with an unknown outcome are included."""
        self.is_dirty = False
        """Whether another push is needed. The caller sets it when the local state changes."""
        self.rejected_syncs = 0
        """Number of consecutive full syncs that could read the catalog, but in which a write failed for a reason other than ACLs.

        While this is 0, a failed write may just be due to an election or an outage, so it is retried before an instance is
        withdrawn.
        """
        self._has_unknown_outcome = False
        self._observers: dict[int, list[Outcome]] = {}

    # --- Knowledge about the catalog ---------------------------------------------------------------------------------

    def plan(self, view: CatalogView | None = None) -> SyncPlan:
        return diff.plan_sync(self.identity, self._services, self._checks, view or self.view, self._deferred)

    def replace_view(self, view: CatalogView) -> None:
        """Replace the view of the catalog with `view`, the result of a full read."""
        self.view = view
        for key, entry in self._services.items():
            if (remote := view.services.get(key)) is not None and fold(remote.service) == fold(entry.service.service):
                self.tokens_of_services.setdefault(key, "")
        self.add_unreadable()

    def add_unreadable(self) -> None:
        """Add to the view the services and checks that this agent has registered, but that the last read did not return.

        They may still be in the catalog, hidden because the agent's token may not read them. Their content is marked as unknown.
        """
        for service_id in self.tokens_of_services:
            self.view.services.setdefault(service_id, None)
        for check_id in self._tokens_of_checks:
            self.view.checks.setdefault(check_id, None)

    def record(self, update: Update, outcome: Outcome) -> list[str]:
        """Record an update and its outcome in the view.

        Return the IDs of the checks that the update removed or may have written.
        """
        view = self.view
        is_accepted = outcome is Outcome.ACCEPTED
        self._has_unknown_outcome |= outcome is Outcome.UNKNOWN
        for outcomes in self._observers.values():
            outcomes.append(outcome)
        if isinstance(update, DeregisterRequest):
            return self._record_removal(update) if is_accepted else []
        if outcome in (Outcome.REFUSED, Outcome.POSTPONED):
            return []
        if update.service is not None:
            view.services[update.service.id] = update.service if is_accepted else None
            self.tokens_of_services[update.service.id] = update.token
        for check in list_checks(update):
            view.checks[check.check_id] = check if is_accepted else diff.as_uncertain(check)
            self._tokens_of_checks[check.check_id] = update.token
        if is_accepted and not update.skip_node_update:
            own = self.identity
            view.node = Node(own.id, own.name, own.address, own.datacenter, own.tagged_addresses, own.meta, locality=own.locality)
        return [check.check_id for check in list_checks(update)]

    def _record_removal(self, update: DeregisterRequest) -> list[str]:
        check_ids = [update.check_id]
        if folded := fold(update.service_id):
            self.view.services.pop(update.service_id, None)
            self.tokens_of_services.pop(update.service_id, None)
            check_ids = [key for key, check in self.view.checks.items() if check and fold(check.service_id) == folded]
        for check_id in check_ids:
            self.view.checks.pop(check_id, None)
            self._tokens_of_checks.pop(check_id, None)
        return check_ids

    @contextmanager
    def _observe(self) -> Iterator[list[Outcome]]:
        """Collect the outcomes of all updates that end within the block, including concurrent ones."""
        outcomes: list[Outcome] = []
        self._observers[id(outcomes)] = outcomes
        try:
            yield outcomes
        finally:
            del self._observers[id(outcomes)]

    def _may_be_outage(self, outcomes: list[Outcome]) -> bool:
        """Return whether `outcomes` include an error that may be temporary.

        If so, the update should be retried before an instance is withdrawn.
        """
        return Outcome.UNKNOWN in outcomes and not self.rejected_syncs

    # --- A push: these three methods, in this order ------------------------------------------------------------------

    def begin_push(self) -> SyncPlan:
        self.is_dirty = self._has_unknown_outcome = False
        return self.plan()

    def release_moved_checks(self, plan: SyncPlan) -> Steps[SyncPlan]:
        """Deregister the checks that now belong to a different service, or have moved between a service and the node.

        Return the plan for the rest of the push. Raise `PushAbandoned`.
        """
        moved = list(filter(self._has_moved, plan.register_checks))
        yield from self._in_batches(map(self._release_moved_check, moved))
        if self._has_unknown_outcome and any(map(self._has_moved, moved)):
            # The next registration would take the check from an instance that still needs it.
            raise PushAbandoned
        return self.plan() if moved else plan

    def execute(self, plan: SyncPlan) -> Steps[None]:
        """Yield the updates of `plan` in a safe order. Raise `PushAbandoned`.

        An error for one instance does not stop the updates of the others. But while the catalog may have an outdated instance, no
        check is removed and no check of the node recovers, because that check may be all that keeps the instance out of lookups.
        """
        owners = {key: self._checks[key].check.service_id for key in plan.register_checks}
        early, recovering = self._split_node_checks(plan, [key for key, owner in owners.items() if not owner])
        changed = dict.fromkeys((*plan.register_services, *filter(None, owners.values())))
        with_node = "" if early or recovering else self._choose_service_with_node(plan)
        if with_node:
            yield from self._update_instance(with_node, with_node=True)
        if plan.register_node and self.plan().register_node:
            outcome = yield self._create_registration(self._tokens.node_token, None, [], with_node=True)
            if outcome is Outcome.UNKNOWN:
                # The name of the node may belong to another agent.
                raise PushAbandoned
        if (yield from self._in_batches(self._update_node_check(key, as_critical=key in recovering) for key in early)):
            yield from self._in_batches(self._update_instance(key) for key in changed if key != with_node)
        else:
            yield from self._in_batches(self._withdraw(key, may_return=False) for key in list(self._services))
        yield from self._in_batches(self._remove_service(key) for key in plan.deregister_services if key not in self._services)
        if (recovering or plan.deregister_checks) and not self._must_delay_recovery():
            yield from self._in_batches(map(self._update_node_check, recovering))
            yield from self._in_batches(map(self._remove_check, filter(self._may_remove_check, plan.deregister_checks)))

    # --- Steps -------------------------------------------------------------------------------------------------------

    def _in_batches(self, members: Iterator[Steps[Any]]) -> Steps[bool]:
        """Run `members` in concurrent batches, and return whether all of them returned True.

        Raise `PushAbandoned` if a batch has `_BATCH_SIZE` updates with an unknown outcome, which suggests an outage.
        """
        results: list[Any] = []
        while batch := list(islice(members, _BATCH_SIZE)):
            with self._observe() as outcomes:
                results += yield Batch(batch)
            if outcomes.count(Outcome.UNKNOWN) >= _BATCH_SIZE:
                raise PushAbandoned
        return all(results)

    def _release_moved_check(self, check_id: str) -> Steps[None]:
        """Deregister a check from its previous service or node, so that it can be registered with its new one.

        A single update might be rejected, because the check's new token may be missing permission for the previous service or
        node.

        Instances that would wrongly look healthy without the check are deregistered first. If the agent still has these
        instances, they are registered again later in the push.
        """
        remote = self.view.checks.get(check_id)
        if remote is None:
            return
        covered = [remote.service_id] if remote.service_id else list(filter(self._may_deregister, self.view.services))
        revealed = [key for key in covered if diff.may_fail(remote) and (self._is_misleading(key) or self._hides_failure(""))]
        if (yield from self._in_batches(map(self._remove_service, revealed))) and check_id in self.view.checks:
            yield from self._remove_check(check_id)

    def _update_node_check(self, check_id: str, *, as_critical: bool = False) -> Steps[bool]:
        """Send a check of the node to the catalog, using the check's own token.

        If the check is failing and the servers do not accept the update, try again with the agent's token. Return False if that
        fails too, which means that the catalog may show the node as healthier than it is.
        """
        entry = self._checks.get(check_id)
        if entry is None or entry.check.service_id:
            return True
        check = replace(entry.check, status=CRITICAL) if as_critical else entry.check
        with self._observe() as outcomes:
            for token in dict.fromkeys((self.choose_token(entry), self._tokens.node_token)):
                outcome = yield self._create_registration(token, None, [check])
                if outcome is Outcome.ACCEPTED or not diff.hides_failure(check, self.view.checks.get(check_id)):
                    return True
                if self._may_be_outage(outcomes):
                    raise PushAbandoned
        return False

    def _update_instance(self, service_id: str, *, with_node: bool = False) -> Steps[None]:
        """Send a service and its checks to the catalog.

        If that fails and the catalog may wrongly show it as healthy, deregister it.
        """
        entry = self._services.get(service_id)
        if entry is None:
            return
        service = entry.service
        token = self.choose_token(entry)
        entries = self._list_entries(service_id)
        by_token: dict[str, list[HealthCheck]] = {}
        for each in filter(self._is_outdated, entries):
            by_token.setdefault(self.choose_token(each), []).append(each.check)
        with self._observe() as outcomes:
            if (previous := self.view.services.get(service_id)) != service:
                # Send all checks, because the view may be out of date. A token that may write the service may write them too.
                outcome = yield self._create_registration(token, service, [each.check for each in entries], with_node=with_node)
                if outcome is Outcome.ACCEPTED or (with_node and outcome is Outcome.UNKNOWN):
                    return
                by_token.pop(token, None)
            if service_id not in self.view.services:
                return
            are_accepted = True
            for own_token, checks in by_token.items():
                are_accepted &= (yield self._create_registration(own_token, None, checks)) is Outcome.ACCEPTED
            if Outcome.POSTPONED in outcomes:
                yield from self._update_statuses(service_id)
        remote = self.view.services.get(service_id)
        if (remote == service and are_accepted) or self._may_be_outage(outcomes):
            return
        if self._hides_failure(service_id) or diff.is_other_instance(service, remote or previous):
            yield from self._withdraw(service_id, may_return=remote == service)

    def _update_statuses(self, service_id: str) -> Steps[None]:
        """Send each changed status of the checks alone, because servers that are short of memory accept only that."""
        checks = self.view.checks
        entries = self._list_entries(service_id)
        for entry in sorted(entries, key=lambda each: diff.is_recovery(each.check, checks.get(each.check.check_id))):
            remote = checks.get(entry.check.check_id)
            if remote is None or remote.status == entry.check.status:
                continue
            if not (diff.is_recovery(entry.check, remote) and self._is_misleading(service_id)):
                yield self._create_registration(self.choose_token(entry), None, [entry.check])

    def _withdraw(self, service_id: str, *, may_return: bool) -> Steps[None]:
        """Deregister an instance whose update was not accepted, but only if this agent has registered it.

        `may_return` says that the service's own token may still work. Another push is then requested, to register the instance
        again.
        """
        is_ours = service_id in self.tokens_of_services and fold(service_id) != CONSUL_SERVICE
        if is_ours and service_id in self.view.services and (yield from self._remove_service(service_id)):
            yield Withdrawn(service_id)
            self.is_dirty |= may_return and not self._has_unknown_outcome

    def _remove_service(self, service_id: str) -> Steps[bool]:
        return (yield from self._deregister(self.tokens_of_services.get(service_id, ""), service_id=service_id))

    def _remove_check(self, check_id: str) -> Steps[bool]:
        return (yield from self._deregister(self._tokens_of_checks.get(check_id, ""), check_id=check_id))

    def _deregister(self, token: str, *, service_id: str = "", check_id: str = "") -> Steps[bool]:
        """Deregister a service or check, and return whether the servers accepted that.

        Try the agent's own token first. `token`, with which the record was registered, comes second, because it may have been
        deleted.
        """
        node = self.identity
        first = self._tokens.node_token or token
        request = DeregisterRequest(datacenter=node.datacenter, node=node.name, service_id=service_id, check_id=check_id)
        for each in dict.fromkeys((first, token or first)):
            if (outcome := (yield replace(request, token=each))) is not Outcome.REFUSED:
                return outcome is Outcome.ACCEPTED
        return False

    def _create_registration(
        self, token: str, service: NodeService | None, checks: list[HealthCheck], *, with_node: bool = False
    ) -> RegisterRequest:
        node = self.identity
        return RegisterRequest(
            datacenter=node.datacenter,
            token=token,
            id=node.id,
            node=node.name,
            address=node.address,
            tagged_addresses=node.tagged_addresses,
            node_meta=node.meta,
            locality=node.locality,
            skip_node_update=not with_node,
            service=service,
            check=checks[0] if len(checks) == 1 else None,
            checks=checks if len(checks) > 1 else None,
        )

    # --- Decisions ---------------------------------------------------------------------------------------------------

    def choose_token(self, entry: ServiceEntry | CheckEntry) -> str:
        """Return the token for the registration of a service or check."""
        if isinstance(entry, CheckEntry) and entry.check.check_id == NODE_MAINTENANCE and not entry.check.service_id:
            # The caller has shown node:write, which the default token usually does not have.
            return entry.token or self._tokens.node_token
        return entry.token or (self._tokens.file_token if entry.source == FILE else self._tokens.default)

    def _choose_service_with_node(self, plan: SyncPlan) -> str:
        """Return the ID of a service whose registration will also update the node entry, or an empty string.

        Only a service that is registered with the agent's own token qualifies, because other tokens may not be allowed to write
        the node.
        """
        own = (key for key in plan.register_services if self.choose_token(self._services[key]) == self._tokens.node_token)
        return next(own, "") if plan.register_node else ""

    def _split_node_checks(self, plan: SyncPlan, changed: Iterable[str]) -> tuple[list[str], list[str]]:
        """Return the checks of the node to send before the instances, and those to send after them. A check may be in both."""
        # A service creates its node again if that was deleted from the catalog, which the view shows only later.
        failing = [key for key in self._check_ids_of("") if plan.register_services and self._checks[key].check.status != PASSING]
        keys = dict.fromkeys((*changed, *failing))
        recovering = [key for key in keys if diff.is_recovery(self._checks[key].check, self.view.checks.get(key))]
        return [key for key in keys if key not in recovering or key in failing], recovering

    def _must_delay_recovery(self) -> bool:
        # Only until the next push: an update that ACLs reject must not keep the other instances out of lookups.
        return (self._has_unknown_outcome or self.is_dirty) and any(map(self._is_misleading, self.view.services))

    def _is_misleading(self, service_id: str) -> bool:
        """Return whether the catalog may have an outdated copy of an instance that was removed, has moved, or is failing."""
        entry = self._services.get(service_id)
        remote = self.view.services.get(service_id)
        if entry is None:
            return fold(service_id) != CONSUL_SERVICE
        # A registration that the servers always reject must not keep the other instances out of lookups forever.
        is_unknown = remote is None and self.rejected_syncs < _MAX_REJECTED_SYNCS
        return is_unknown or diff.is_other_instance(entry.service, remote) or self._hides_failure(service_id)

    def _has_moved(self, check_id: str) -> bool:
        """Return whether the catalog and the agent assign this check to different services."""
        entry = self._checks.get(check_id)
        remote = self.view.checks.get(check_id)
        return entry is not None and remote is not None and fold(remote.service_id) != fold(entry.check.service_id)

    def _may_deregister(self, service_id: str) -> bool:
        """Return whether the agent may deregister a service from the catalog.

        It may if it has registered the service itself, or if it has no local service with this ID. The service `consul` always
        stays.
        """
        return (service_id in self.tokens_of_services or service_id not in self._services) and fold(service_id) != CONSUL_SERVICE

    def _may_remove_check(self, check_id: str) -> bool:
        """Return whether a check may now be removed from the catalog, because the agent does not have it.

        It must stay while its service has a failing check that the catalog does not show yet. Otherwise the service could look
        healthy.
        """
        if check_id in self._checks or check_id not in self.view.checks:
            return False
        remote = self.view.checks[check_id]
        return remote is None or not self._hides_failure(remote.service_id)

    def _hides_failure(self, service_id: str) -> bool:
        """Return whether any check of the service may have a better status in the catalog than it has on this agent."""
        checks = self.view.checks
        return any(diff.hides_failure(entry.check, checks.get(entry.check.check_id)) for entry in self._list_entries(service_id))

    def _is_outdated(self, entry: CheckEntry) -> bool:
        check_id = entry.check.check_id
        return not diff.is_in_catalog(entry.check, self.view.checks.get(check_id), ignore_output=check_id in self._deferred)

    def _list_entries(self, service_id: str) -> list[CheckEntry]:
        return [self._checks[check_id] for check_id in sorted(self._check_ids_of(service_id))]
