"""Replication of policies, roles and global tokens from the primary datacenter. It runs on the leader of each other datacenter.

A blocking query on each list of the primary datacenter reports changes. A *round* then compares the whole list with the local
copies, and writes the differences in this order:

1. It deletes the copies whose originals are gone. Deletions come first, so that a failing write cannot delay a revocation.
2. It stores the objects that are new or differ. If a local object has the name or the secret of such an object, the local object
   loses it, because the primary datacenter owns all names and secrets.

Each step leaves a state from which any later round can continue. Objects are compared by content. Comparing their indexes would
miss changes, because a restore brings back old indexes.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from discovery.acl.settings import AccessOptions
from discovery.base.errors import NoLeader, RequestFailed
from discovery.model import acl as a
from discovery.model.commands import AclDelete, AclSet, Command
from discovery.model.rpc import methods
from discovery.replication.replica import Replica
from discovery.server.leader.primary import Primary, read_global_tokens
from discovery.state.acl import AccessControl, content_hash
from discovery.state.containers.tables import with_indexes
from discovery.state.growth import Watermark
from discovery.state.store import StateStore
from discovery.syntax.timestamp import Timestamp
from discovery.tasks import BackgroundTasks, Pacing, in_batches
from discovery.telemetry import fields

from . import choose_copy_wait_ns, propose, propose_groups
from .copying import Copier
from .revocations import is_permanent

_BATCH: Final = 200
_LISTED_PER_SECOND: Final = 20_000
_PACING: Final = Pacing(max_retry_seconds=1.0)
_HIDDEN: Final = "the replication token needs acl:write to read the secrets of tokens"
_WARNING: Final = "replication of ACLs from the primary datacenter failed, will retry"


class _TokenList(msgspec.Struct, frozen=True):
    """List of the primary datacenter's tokens. `requested_at` is this datacenter's state index when the list was requested."""

    tokens: Sequence[a.AclTokenStub]
    index: int
    requested_at: int


class AclReplicator:
    """Leader task of a secondary datacenter that copies policies, roles and global tokens from the primary datacenter."""

    def __init__(self, *, replica: Replica, options: AccessOptions, primary: Primary, log: logging.Logger) -> None:
        self._replica = replica
        self._reader = replica.reader
        self._options = options
        self._primary = primary
        self._log = log
        self._waits_ns: dict[str, int] = {}
        """Wait time in nanoseconds for the next blocking query on each of the primary datacenter's lists."""
        self._compared: dict[str, int] = {}
        """Tokens whose copy was found up to date despite a different hash, so that they are not fetched again.

        The key is the accessor. The value is the result of `_identify_pair`, which changes if the copy or the original changes.
        """
        copiers = [
            Copier("policies", self._list_policies, self._store_policies, _WARNING, _PACING),
            Copier("roles", self._list_roles, self._store_roles, _WARNING, _PACING),
        ]
        if options.replicate_tokens:
            copiers.append(Copier("tokens", self._list_tokens, self._store_tokens, _WARNING, _PACING, self._copy_tokens))
        self._replications = {copier.kind: primary.add_replication(copier) for copier in copiers}

    def status(self) -> a.ReplicationStatus:
        by_kind = self._replications
        failed = max(by_kind.values(), key=lambda each: each.last_error)
        return a.ReplicationStatus(
            enabled=True,
            running=by_kind["policies"].is_running,
            source_datacenter=self._primary.name,
            replication_type="tokens" if "tokens" in by_kind else "policies",
            replicated_index=by_kind["policies"].index,
            replicated_role_index=by_kind["roles"].index,
            replicated_token_index=by_kind["tokens"].index if "tokens" in by_kind else 0,
            last_success=Timestamp(max(each.last_success for each in by_kind.values())),
            last_error=Timestamp(failed.last_error),
            last_error_message=failed.last_error_message,
        )

    async def run(self) -> None:
        """Run until cancelled."""
        tasks = BackgroundTasks()
        try:
            await asyncio.gather(*(tasks.spawn(each.run(), expected=(NoLeader,)) for each in self._replications.values()))
        finally:
            await tasks.cancel_all()

    async def catch_up(self, method: str, request: object, reply: object) -> None:
        """Wait until a write that the primary datacenter has executed has been replicated to this datacenter."""
        if method in (methods.ACL_POLICY_SET, methods.ACL_POLICY_DELETE):
            await self._replications["policies"].catch_up()
        elif method in (methods.ACL_ROLE_SET, methods.ACL_ROLE_DELETE):
            await self._replications["roles"].catch_up()
        elif tokens := self._replications.get("tokens"):
            # The list of all tokens may be long.
            deleted = request.token_id if isinstance(request, a.TokenDeleteRequest) else ""
            await tokens.catch_up(reply.accessor_id if isinstance(reply, a.AclToken) else deleted)

    # --- Rounds -------------------------------------------------------------------------------------------------------

    def _query(self, kind: str, index: int) -> dict[str, Any]:
        """Return the fields of a query that waits for a change of a list after `index`."""
        return {**self._request(), "min_query_index": index, "max_query_time": self._waits_ns.get(kind, 0)}

    def _request(self) -> dict[str, Any]:
        return {"token": self._options.tokens.replication}

    def _finish(self, kind: str, length: int, errors: Sequence[str]) -> None:
        if errors:
            raise RequestFailed(f"some {kind} were not copied: {errors[0]}")
        self._waits_ns[kind] = choose_copy_wait_ns(length)

    async def _list_policies(self, index: int) -> a.PolicyListResponse:
        return await self._primary.call(methods.ACL_POLICY_LIST, a.PolicyListRequest(**self._query("policies", index)))

    async def _list_roles(self, index: int) -> a.RoleBatchResponse:
        return await self._primary.call(methods.ACL_ROLE_LIST, a.RoleListRequest(**self._query("roles", index)))

    async def _list_tokens(self, index: int) -> _TokenList:
        requested_at = await self._reader.read(lambda store: store.index)
        request = a.TokenListRequest(include_global=True, **self._query("tokens", index))
        listed = await self._primary.call(methods.ACL_TOKEN_LIST, request)
        return _TokenList(listed.tokens or (), listed.index, requested_at)

    async def _store_policies(self, listed: a.PolicyListResponse) -> None:
        remote = {policy.id: policy for policy in listed.policies or ()}
        local = await self._reader.read(lambda store: dict(store.acl.policies.rows))
        # Nothing is deleted before the changed policies are here, because one of them may have taken over a denial.
        policies: list[a.AclPolicy] = []
        for batch in _split([key for key, stub in remote.items() if not _is_current_policy(local.get(key), stub)]):
            request = a.PolicyBatchRequest(policy_ids=batch, **self._request())
            policies += (await self._primary.call(methods.ACL_POLICY_BATCH_READ, request)).policies or ()
        groups = await self._reader.read(_plan_policies, remote.keys(), policies)
        # Low memory must not hold back a new policy or role, because it may take permissions away from a token.
        self._finish("policies", len(remote), await propose_groups(self._replica, groups, Watermark.NEVER))

    async def _store_roles(self, listed: a.RoleBatchResponse) -> None:
        remote = {role.id: _without_link_names(role) for role in listed.roles or ()}
        groups = await self._reader.read(_plan_roles, remote)
        self._finish("roles", len(remote), await propose_groups(self._replica, groups, Watermark.NEVER))

    async def _store_tokens(self, listed: _TokenList) -> None:
        remote = {token.accessor_id: token for token in listed.tokens if token.accessor_id}
        local = await self._reader.read(read_global_tokens)
        unlisted = sorted(local.keys() - remote.keys())
        # `catch_up` may have copied tokens that are newer than the list. They are read again instead.
        recent = [key for key in unlisted if local[key].modify_index > listed.requested_at]
        for batch in _split([key for key in unlisted if local[key].modify_index <= listed.requested_at]):
            await propose(self._replica, AclDelete(tokens=batch))
        self._compared = {key: pair for key, pair in self._compared.items() if key in remote}
        stubs = [stub for key, stub in remote.items() if key in local]
        changed = [stub.accessor_id async for batch in in_batches(stubs) for stub in batch if not self._is_current(local, stub)]
        errors = []
        # New tokens come last, because changes may revoke permissions.
        for batch in _split([*recent, *changed, *(key for key in remote if key not in local)]):
            errors += await self._copy_tokens(batch)
        self._replications["tokens"].pause_seconds = len(remote) / _LISTED_PER_SECOND
        self._finish("tokens", len(remote), errors)

    def _is_current(self, local: dict[str, a.TokenRow], stub: a.AclTokenStub) -> bool:
        own_hash = content_hash(local[stub.accessor_id])
        return own_hash == stub.hash or self._compared.get(stub.accessor_id) == _identify_pair(stub, own_hash)

    async def _copy_tokens(self, accessors: list[str]) -> list[str]:
        """Fetch tokens from the primary datacenter and store them. Return the errors for the tokens that could not be stored."""
        request = a.TokenBatchReadRequest(accessor_ids=accessors, **self._request())
        reply = await self._primary.call(methods.ACL_TOKEN_BATCH_READ, request)
        # An accessor may have passed to a local token since the list was read.
        originals = [token for token in reply.tokens or () if not token.local]
        rows = {token.accessor_id: a.build_token_row(token) for token in originals}
        if reply.redacted:
            rows = await self._reader.read(lambda store: dict(_add_known_secrets(rows.values(), store.acl)))
        errors = await propose_groups(self._replica, await self._reader.read(self._plan_tokens, accessors, rows))
        stored = await self._reader.read(lambda store: {key: store.acl.tokens.rows.get(key) for key in rows})
        for token in originals:
            row = rows.get(token.accessor_id)
            if row is not None and _is_equal(stored.get(row.accessor), row) and (own_hash := content_hash(row)) != token.hash:
                self._compared[row.accessor] = _identify_pair(token, own_hash)
        return [_HIDDEN, *errors] if reply.redacted else errors

    def _plan_tokens(
        self, store: StateStore, accessors: list[str], rows: dict[str, a.TokenRow]
    ) -> list[Sequence[Command[object]]]:
        acl = store.acl
        outdated = [[AclDelete(tokens=[key])] for key in accessors if key not in rows and _is_global(acl.tokens.rows.get(key))]
        changed = [row for key, row in rows.items() if not _is_equal(acl.tokens.rows.get(key), row)]
        deletions = [deletion for row in changed for deletion in self._delete_colliding(row, acl)]
        return [*outdated, *deletions, *([AclSet(tokens=[row])] for row in changed)]

    def _delete_colliding(self, copy: a.TokenRow, acl: AccessControl) -> list[list[Command[object]]]:
        """Return the commands that delete a different token that has the secret of `copy`, if there is such a token.

        If the deleted token is global, replication copies it again with its new secret.
        """
        holder = acl.find_token(copy.secret)
        for row in {each.accessor: each for each in (holder, acl.tokens.rows.get(copy.accessor)) if each}.values():
            if row.local:
                self._log.warning(
                    "replacing a local token by a token of the primary datacenter that has the same secret or accessor;"
                    " create a new local token if it is still needed",
                    extra=fields(accessor=row.accessor, description=row.description, global_accessor=copy.accessor),
                )
        return [[AclDelete(tokens=[holder.accessor])]] if holder is not None and holder.accessor != copy.accessor else []


def _plan_policies(store: StateStore, remote_ids: Iterable[str], policies: list[a.AclPolicy]) -> list[list[Command[object]]]:
    acl = store.acl
    deleted = acl.policies.rows.keys() - remote_ids
    changed = [policy for policy in policies if not _is_equal(acl.policies.rows.get(policy.id), policy)]
    groups: list[list[Command[object]]] = [[AclDelete(policies=batch)] for batch in _split(sorted(deleted))]
    groups += ([AclSet(policies=[policy])] for policy in _free_names(changed, acl.find_policy, deleted))
    return groups


def _plan_roles(store: StateStore, remote: dict[str, a.AclRole]) -> list[list[Command[object]]]:
    acl = store.acl
    # A revocation must still hold after a promotion, even if the primary datacenter has lost it or has never had it.
    deleted = {key for key, role in acl.roles.rows.items() if key not in remote and not is_permanent(role)}
    changed = [role for key, role in remote.items() if not _is_equal(acl.roles.rows.get(key), role)]
    groups: list[list[Command[object]]] = [[AclDelete(roles=batch)] for batch in _split(sorted(deleted))]
    groups += ([AclSet(roles=[role])] for role in _free_names(changed, acl.find_role, deleted))
    return groups


def _split[T](items: list[T]) -> list[list[T]]:
    return [items[start : start + _BATCH] for start in range(0, len(items), _BATCH)]


def _is_equal(copy: a.AclPolicy | a.AclRole | a.TokenRow | None, original: a.AclPolicy | a.AclRole | a.TokenRow) -> bool:
    return copy is not None and with_indexes(copy, original.create_index, original.modify_index) == original


def _is_global(token: a.TokenRow | None) -> bool:
    return token is not None and not token.local


def _is_current_policy(copy: a.AclPolicy | None, stub: a.AclPolicyStub) -> bool:
    """Return whether the copy of a policy matches the primary datacenter's summary `stub`, so that it need not be fetched.

    Equal hashes are not enough, because Consul's hash stays the same if text moves from one field to the next.
    """
    names = ("hash", "name", "description", "datacenters")
    return copy is not None and bool(stub.hash) and all(getattr(copy, name) == getattr(stub, name) for name in names)


def _without_link_names(role: a.AclRole) -> a.AclRole:
    return replace(role, policies=[a.AclLink(link.id) for link in role.policies or ()] or None)


def _free_names[Linked: (a.AclPolicy, a.AclRole)](
    copies: Sequence[Linked], find_by_name: Callable[[str], Linked | None], deleted: set[str]
) -> list[Linked]:
    """Return the policies or roles to store: `copies`, preceded by renamed versions of the local rows that occupy their names.

    A renamed row gets a name that no client can choose. It is not deleted, because it may deny access, and must keep that effect
    until its own new version is stored.
    """
    renamed = []
    for copy in copies:
        holder = find_by_name(copy.name)
        if holder is not None and holder.id != copy.id and holder.id not in deleted:
            renamed.append(replace(holder, name=f"renamed {holder.id}"))
    return renamed + list(copies)


def _add_known_secrets(hidden: Iterable[a.TokenRow], acl: AccessControl) -> Iterator[tuple[str, a.TokenRow]]:
    """Fill in the secrets of tokens that arrived with a hidden secret, from their local copies. Yield each accessor and row.

    Tokens without a local copy are skipped. The copy's secret is still correct, because the secret of a token never changes.
    """
    for row in hidden:
        if (copy := acl.tokens.rows.get(row.accessor)) is not None and not copy.local and copy.created == row.created:
            yield row.accessor, replace(row, secret=copy.secret)


def _identify_pair(original: a.AclToken | a.AclTokenStub, own_hash: bytes) -> int:
    """Return a fingerprint that changes if either a token of the primary datacenter or its local copy changes.

    The hashes of the two tokens are not enough, so the fingerprint also covers:

    - the creation time, which stands in for the secret that Consul's hash omits;
    - the ids of the linked policies and roles, because a restore can bring back a deleted policy without changing the token's
      hash.
    """
    links = (tuple(link.id for link in each or ()) for each in (original.policies, original.roles))
    return hash((own_hash, original.hash, original.modify_index, int(original.create_time), *links))
