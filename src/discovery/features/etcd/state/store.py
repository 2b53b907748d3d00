"""The etcd store, which is `State.store`.

`keyspace.py` keeps each version (`pairs.py`) by key (`key_index.py`) and by revision (`history.py`). `ranges.py` and
`transactions.py` execute operations on it, `validation.py` has the rules that need no state, and `snapshot.py` saves it.

Unlike the rest of the state, this store may be read while a log entry or a snapshot is half applied, so reads do not wait:

- A command checks everything before its first change. It is never undone, so a reader sees only committed changes.
- A revision becomes visible when its write is complete. Writes may also be applied between the steps of a read.
- A lease, user, role, alarm or member changes in one step. A revoked lease remains until the deletion of its keys is visible.
  Only `Lease.keys` has no versions, so it may already show part of the current write.
- A compaction raises `compact_revision` before it removes versions. A read that has paused checks that revision again.
- A snapshot or a restore loads a new object, which readers get when it is complete. Until then, the old object keeps its users
  and leases. Its keys are freed, so call `Keyspace.check_retained` before you report a key as missing.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Final

import msgspec
from msgspec.structs import asdict, replace

from discovery.state.containers.tables import Steps

from . import errors
from . import operations as o
from .auth import AuthState
from .authorization import Authorizer
from .errors import EtcdError
from .imports import import_auth, import_leases, import_versions
from .keyspace import Keyspace
from .leases import Lease
from .pairs import VERSION_OVERHEAD_BYTES, Pair
from .ranges import read_key, sort_in_steps
from .revisions import choose_revision
from .transactions import Transaction, check_key, check_lease, put
from .validation import iterate_operations, validate

_COMMANDS_PER_CLEANUP: Final = 17
"""A prime, so that commands of other kinds at regular intervals do not take all these state indexes."""
_LEASE_BYTES: Final = 256
"""What a lease counts towards the quota."""
_MAX_UNSTARTED: Final = 16


class EtcdStore:
    """Keys, leases, users, alarms and members. Callers only read the attributes. A restore replaces the whole object."""

    def __init__(self) -> None:
        self.leases: dict[int, Lease] = {}
        self.keyspace = Keyspace(self.leases)
        self.alarms: set[o.Alarm] = set()
        self.members: dict[int, o.PublishMember] = {}
        self.announcements: dict[int, o.Announcement] = {}
        self.lost_members: set[tuple[int, int]] = set()
        """`member_id` and `joined_as` of the announcements without a survivor at the last recovery. No command depends on it,
        and no snapshot has it. The leader removes them with entries of their own, so that servers of all releases agree."""
        self.cluster_id = 0
        """Id of the etcd cluster that this one has taken over, or 0."""
        self.auth = AuthState()
        self.authorizer = Authorizer(self.auth, self.leases)
        self.on_lease_change: Callable[[int], None] | None = None
        """Set by the leader. Called with the id after a lease was added to `leases` or removed."""
        self.before_compaction: Callable[[], Steps[None]] | None = None
        """Set by the Watch service, which reads the changes that it has not delivered yet."""

    @property
    def revision(self) -> int:
        """1 in an empty store. As in etcd, each command that changes keys adds 1."""
        return self.keyspace.revision

    @property
    def compact_revision(self) -> int:
        """Oldest revision that can be read and watched. -1 before the first compaction."""
        return self.keyspace.compact_revision

    @property
    def size(self) -> int:
        """Bytes that count towards the quota: about the memory of all versions and leases."""
        return self.keyspace.history.size + len(self.leases) * _LEASE_BYTES

    # --- Reads --------------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> Pair | None:
        """Return the current version of a key."""
        keyspace = self.keyspace
        return keyspace.index.get(key, keyspace.revision)

    def read_key(self, request: o.Range) -> o.RangeResult:
        """Execute a valid range without `range_end` at once. Raises `EtcdError`."""
        return read_key(self.keyspace, request, self.keyspace.revision)

    def read(self, operation: o.Range | o.Txn) -> Steps[o.KeyResult]:
        """Execute a valid range, or a transaction for which `validation.is_read_only` holds. Raises `EtcdError`."""
        while True:
            revision = self.revision
            try:
                return (yield from Transaction(self.keyspace, revision).run(operation))
            except EtcdError as error:
                # A read of the current state starts again if a compaction has removed that state meanwhile.
                if error.failure != errors.COMPACTED or revision >= self.compact_revision:
                    raise

    def changes_from(self, revision: int) -> Iterator[Pair]:
        """Iterate over the puts and deletions from `revision` to the current one. The store may change meanwhile.

        Raises `EtcdError` at once if `revision` is compacted.
        """
        self.keyspace.check_retained(revision)
        return self.keyspace.history.between(revision, self.revision)

    def previous(self, pair: Pair) -> Pair | None:
        """Return the version that `pair` replaced or deleted. None: the key was created, or that revision is compacted."""
        if pair.version == 1 or pair.mod_revision <= self.keyspace.compact_revision:
            return None
        return self.keyspace.index.get(pair.key, pair.mod_revision - 1)

    # --- Writes -------------------------------------------------------------------------------------------------------

    def apply(self, encoded: bytes, index: int) -> o.Result | Steps[o.Result]:
        """Execute an encoded `Request` with the state index `index`. Return its result, or steps that end with the result."""
        try:
            request = o.decode_request(encoded)
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            return errors.MALFORMED_OPERATION
        operation = request.operation
        keyspace = self.keyspace
        if index % _COMMANDS_PER_CLEANUP == 0:
            keyspace.continue_cleanup()
        try:
            validate(operation)
            if self.auth.is_enabled and (checks := self.authorizer.check_write(request.caller, operation)):
                return _catch_failure(self._execute_after(checks, request, len(encoded), index))
            self._check_space(request, len(encoded))
            if type(operation) is not o.Put:
                return _catch_failure(self._execute(operation, index))
            # etcd checks these in the opposite order within a transaction.
            check_lease(keyspace, operation)
            check_key(keyspace, operation)
        except EtcdError as error:
            return error.failure
        result = put(keyspace, operation, keyspace.revision + 1)
        keyspace.revision = result.revision
        return result

    def _execute_after(self, checks: Steps[None], request: o.Request, size: int, index: int) -> Steps[o.Result]:
        yield from checks
        self._check_space(request, size)
        if type(request.operation) is o.Put:
            # The error must not depend on whether this server had the checks in its cache.
            check_lease(self.keyspace, request.operation)
        return (yield from self._execute(request.operation, index))

    def _check_space(self, request: o.Request, size: int) -> None:
        """Raise `EtcdError` if the quota or an alarm forbids the request."""
        is_full = self.size + size + VERSION_OVERHEAD_BYTES > (request.quota_bytes or o.DEFAULT_QUOTA_BYTES)
        if is_full and needs_space(request.operation):
            self.alarms.add(o.Alarm(request.member_id, o.NOSPACE))
        if self.alarms:
            self._check_alarms(request.operation)

    def _check_alarms(self, operation: o.Operation) -> None:
        kinds = {alarm.kind for alarm in self.alarms}
        # The leader proposes the expiry of a lease only once.
        is_expiry = type(operation) is o.LeaseRevoke and operation.granted_at
        changes_data = isinstance(operation, o.KeyOperation | o.Compact | o.LeaseGrant | o.LeaseRevoke)
        if o.CORRUPT in kinds and changes_data and not is_expiry:
            raise EtcdError(errors.CORRUPT)
        if o.NOSPACE in kinds and needs_space(operation):
            raise EtcdError(errors.NO_SPACE)

    def _execute(self, operation: o.Operation, index: int) -> Steps[o.Result]:
        revision = self.revision + 1
        match operation:
            case o.Txn() | o.DeleteRange() | o.Range() | o.Put():
                result = yield from Transaction(self.keyspace, revision).run(operation)
                self.keyspace.revision = result.revision
                return result
            case o.LeaseGrant():
                return self._grant(operation, index)
            case o.LeaseRevoke():
                yield from self._revoke(operation, revision)
            case o.LeaseCheckpoint():
                self._store_checkpoints(operation)
            case o.Compact():
                yield from self._compact(operation)
            case o.SetAlarm():
                self.alarms = self.alarms | {operation.alarm} if operation.is_active else self.alarms - {operation.alarm}
            case o.AddMember() | o.UpdateMember() | o.RemoveMember():
                self.announcements = change_announcements(self.announcements, operation)
            case o.PublishMember():
                self._publish(operation)
            case o.ImportVersions() | o.ImportSummary() | o.ImportAuth() | o.ImportLeases():
                yield from self._import(operation, index)
            case _:
                self.auth.apply(operation)
                self.authorizer.clear_caches()
        return o.Done(self.revision)

    def _import(self, operation: o.Import, index: int) -> Steps[None]:
        match operation:
            case o.ImportVersions():
                yield from import_versions(self.keyspace, self.leases, operation.versions)
            case o.ImportSummary():
                self.cluster_id = operation.cluster_id
                self.keyspace.revision = max(self.revision, operation.revision)
                if operation.compact_revision > self.compact_revision:
                    yield from self.keyspace.compact(operation.compact_revision)
            case o.ImportAuth():
                import_auth(self.auth, operation)
            case o.ImportLeases():
                yield from import_leases(self.leases, operation, index, self.on_lease_change or (lambda _: None))
        self.authorizer.clear_caches()

    def _compact(self, compact: o.Compact) -> Steps[None]:
        if self.before_compaction:
            yield from self.before_compaction()
        yield from self.keyspace.compact(compact.revision)
        if compact.disarms:
            self.alarms = {alarm for alarm in self.alarms if alarm.kind != o.NOSPACE}

    def _grant(self, grant: o.LeaseGrant, index: int) -> o.LeaseResult:
        if grant.id in self.leases:
            raise EtcdError(errors.LEASE_EXISTS)
        self.leases[grant.id] = Lease(grant.id, grant.ttl, index)
        if self.on_lease_change:
            self.on_lease_change(grant.id)
        return o.LeaseResult(self.revision, grant.id, grant.ttl)

    def _revoke(self, revoke: o.LeaseRevoke, revision: int) -> Steps[None]:
        lease = self.leases.get(revoke.id)
        if lease is None or revoke.granted_at not in (0, lease.granted_at):
            raise EtcdError(errors.LEASE_NOT_FOUND)
        if lease.keys:
            yield from self.keyspace.delete((yield from sort_in_steps(list(lease.keys))), revision)
            self.keyspace.revision = revision
        del self.leases[lease.id]
        if self.on_lease_change:
            self.on_lease_change(lease.id)

    def _store_checkpoints(self, checkpoint: o.LeaseCheckpoint) -> None:
        for lease_id, granted_at, remaining in checkpoint.leases:
            if (lease := self.leases.get(lease_id)) and lease.granted_at == granted_at:
                self.leases[lease_id] = replace(lease, remaining=remaining)

    def _publish(self, member: o.PublishMember) -> None:
        if member.name or member.client_urls:
            self.members[member.member_id] = member
        else:
            self.members.pop(member.member_id, None)

    # --- Restores -----------------------------------------------------------------------------------------------------

    def take_over(self, replaced: EtcdStore | None, unix_seconds: float) -> Steps[None]:
        """Prepare a store from a backup to follow `replaced`. `unix_seconds` is the leader's time.

        Members and alarms in the backup are dropped, because they may be those of another cluster.
        """
        replaced = replaced or EtcdStore()
        self.members = replaced.members
        self.announcements = replaced.announcements
        self.cluster_id = replaced.cluster_id
        self.alarms.clear()
        # Earlier logins must end, because the users in the backup may have the same names and other passwords.
        auth_revision = max(self.auth.revision, replaced.auth.revision + 1)
        if self.auth.is_enabled:
            auth_revision = choose_revision(auth_revision, unix_seconds)
        self.auth.revision = self.auth.enabled_revision = auth_revision
        self.keyspace.revision = max(self.revision, replaced.revision)
        yield from self.raise_revision(unix_seconds)

    def raise_revision(self, unix_seconds: float) -> Steps[None]:
        """Continue above every revision that a client may have seen, and compact all older ones, so that watchers read again."""
        # A watcher must not see the new revision before the compaction, so there must be no pause between them.
        yield from self.keyspace.finish_cleanup()
        # An up-to-date watcher waits for the next revision, so that one must be compacted too.
        self.keyspace.revision = choose_revision(self.revision + 1, unix_seconds)
        yield from self.keyspace.compact(self.revision)


def needs_space(operation: o.Operation) -> bool:
    return any(isinstance(each, o.Put | o.LeaseGrant) for each in iterate_operations(operation))


def _catch_failure(steps: Steps[o.Result]) -> Steps[o.Result]:
    try:
        return (yield from steps)
    except EtcdError as error:
        return error.failure


def change_announcements(existing: Mapping[int, o.Announcement], change: o.MemberChange) -> dict[int, o.Announcement]:
    """Return the announcements after `member add`, `update`, `promote` or `remove`, by member id. Raises `EtcdError`.

    Removed members keep their entries, so that their servers cannot join again.
    """
    others = {member_id: each for member_id, each in existing.items() if not each.is_removed}
    match change:
        case o.AddMember():
            changed = change.member
            if changed.member_id in existing:
                raise EtcdError(errors.MEMBER_EXISTS)
            _require_free_addresses(changed, others)
            _check_limits(change, others)
        case o.UpdateMember():
            changed = _update(existing.get(change.member_id), change)
            others.pop(change.member_id, None)
            _require_free_addresses(changed, others)
        case o.RemoveMember():
            old = existing.get(change.member_id) or o.Announcement(change.member_id)
            addresses = (change.address,) if change.address else old.addresses
            changed = replace(old, addresses=addresses, joined_as=change.joined_as or old.joined_as, is_removed=True)
    return {**existing, changed.member_id: changed}


def _update(old: o.Announcement | None, change: o.UpdateMember) -> o.Announcement:
    if old is None and change.joined_as:
        old = o.Announcement(change.member_id)
    if old is None or old.is_removed:
        raise EtcdError(errors.MEMBER_NOT_FOUND)
    return replace(old, **{name: value for name, value in asdict(change).items() if value is not None})


def _require_free_addresses(member: o.Announcement, others: Mapping[int, o.Announcement]) -> None:
    if any(address in other.addresses for other in others.values() for address in member.addresses):
        raise EtcdError(errors.PEER_URLS_EXIST)


def _check_limits(change: o.AddMember, others: Mapping[int, o.Announcement]) -> None:
    learners = sum(each.is_learner for each in others.values())
    if change.member.is_learner and change.max_learners is not None and learners >= change.max_learners:
        raise EtcdError(errors.TOO_MANY_LEARNERS)
    if sum(not each.joined_as for each in others.values()) >= _MAX_UNSTARTED:
        raise EtcdError(errors.NOT_ENOUGH_MEMBERS)
