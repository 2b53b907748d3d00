"""Replication of policies, roles and global tokens from the primary datacenter. It runs on the leader of each other datacenter.

A blocking query on each list of the primary datacenter reports changes. Objects whose hash differs are then read and stored, and
those that the list no longer has are deleted.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Final, Protocol

from discovery.acl.settings import AccessOptions
from discovery.model import acl as a
from discovery.model import methods
from discovery.model.commands import AclDelete, AclSet, Command
from discovery.model.errors import DiscoveryError, NoLeader, RequestFailed
from discovery.model.timestamp import Timestamp
from discovery.server.access.remote_tokens import CallDatacenter
from discovery.server.replication.replica import Replica
from discovery.state.acl import AccessControl, content_hash
from discovery.state.store import StateStore
from discovery.tasks import BackgroundTasks, in_batches
from discovery.telemetry import fields

from . import propose

_BATCH: Final = 200
_WAIT: Final = 60 * 10**9
"""Duration of a blocking query in nanoseconds."""
_LISTED_PER_SECOND: Final = 20_000
RETRY_SECONDS: Final = 1.0
_HIDDEN: Final = "the replication token needs acl:write to read the secrets of tokens"


class _Listed(Protocol):
    @property
    def hash(self) -> bytes | None: ...
    @property
    def modify_index(self) -> int: ...


class AclReplicator:
    """Task of the leader. `call` executes a request in another datacenter."""

    def __init__(
        self,
        *,
        replica: Replica,
        store: StateStore,
        options: AccessOptions,
        datacenter: str,
        call: CallDatacenter,
        log: logging.Logger,
    ) -> None:
        self._replica = replica
        self._store = store
        self._options = options
        self._primary = options.primary_datacenter or datacenter
        self._is_needed = options.enabled and self._primary != datacenter
        self._call = call
        self._log = log
        self._indexes = {"policies": 0, "roles": 0, "tokens": 0}
        self._stored: dict[str, int] = {}
        """Modify index in the primary datacenter of each object that this task has stored."""
        self._last_success = self._last_error = 0
        self._last_error_message = ""
        self._is_running = False

    def status(self) -> a.ReplicationStatus:
        if not self._is_needed:
            return a.ReplicationStatus()
        return a.ReplicationStatus(
            enabled=True,
            running=self._is_running,
            source_datacenter=self._primary,
            replication_type="tokens" if self._options.replicate_tokens else "policies",
            replicated_index=self._indexes["policies"],
            replicated_role_index=self._indexes["roles"],
            replicated_token_index=self._indexes["tokens"],
            last_success=Timestamp(self._last_success),
            last_error=Timestamp(self._last_error),
            last_error_message=self._last_error_message,
        )

    async def run(self) -> None:
        """Run until cancelled."""
        if not self._is_needed:
            await asyncio.Event().wait()
        tasks = BackgroundTasks()
        self._indexes = dict.fromkeys(self._indexes, 0)
        self._stored.clear()
        self._is_running = True
        try:
            rounds = [self._replicate_policies, self._replicate_roles]
            if self._options.replicate_tokens:
                rounds.append(self._replicate_tokens)
            await asyncio.gather(*(tasks.spawn(self._repeat(one), expected=(NoLeader,)) for one in rounds))
        finally:
            self._is_running = False
            await tasks.cancel_all()

    async def _repeat(self, replicate: Callable[[], Awaitable[None]]) -> None:
        """Repeat a round forever. Log only the first of several failures."""
        has_failed = False
        while True:
            try:
                await replicate()
                self._last_success = time.time_ns()
                has_failed = False
            except NoLeader:
                raise
            except DiscoveryError as error:
                self._last_error, self._last_error_message = time.time_ns(), error.text
                if not has_failed:
                    self._log.warning(
                        "replication of ACLs from the primary datacenter failed, will retry",
                        extra=fields(datacenter=self._primary, error=error),
                    )
                has_failed = True
                await asyncio.sleep(RETRY_SECONDS)

    # --- Rounds -------------------------------------------------------------------------------------------------------

    def _query(self, kind: str) -> dict[str, Any]:
        """Return the fields of a blocking query that waits for the next change of a list."""
        return {**self._request(), "min_query_index": self._indexes[kind], "max_query_time": _WAIT}

    def _request(self) -> dict[str, Any]:
        return {"datacenter": self._primary, "token": self._options.tokens.replication}

    async def _replicate_policies(self) -> None:
        listed = await self._call(self._primary, methods.ACL_POLICY_LIST, a.PolicyListRequest(**self._query("policies")))
        remote = {policy.id: policy for policy in listed.policies or ()}
        acl = await self._read_state()
        local = {policy.id: policy.hash for policy in acl.policies.rows.values()}
        for batch in self._find_changes(remote, local):
            request = a.PolicyBatchRequest(policy_ids=batch, **self._request())
            reply = await self._call(self._primary, methods.ACL_POLICY_BATCH_READ, request)
            await propose(self._replica, AclSet(policies=reply.policies or []))
        await self._delete(local.keys() - remote.keys(), lambda ids: AclDelete(policies=ids))
        self._finish("policies", listed.index, remote)

    async def _replicate_roles(self) -> None:
        listed = await self._call(self._primary, methods.ACL_ROLE_LIST, a.RoleListRequest(**self._query("roles")))
        remote = {role.id: role for role in listed.roles or ()}
        acl = await self._read_state()
        local = {role.id: role.hash for role in acl.roles.rows.values()}
        for batch in self._find_changes(remote, local):
            await propose(self._replica, AclSet(roles=[remote[role_id] for role_id in batch]))
        await self._delete(local.keys() - remote.keys(), lambda ids: AclDelete(roles=ids))
        self._finish("roles", listed.index, remote)

    async def _replicate_tokens(self) -> None:
        request = a.TokenListRequest(include_global=True, **self._query("tokens"))
        listed = await self._call(self._primary, methods.ACL_TOKEN_LIST, request)
        remote = {token.accessor_id: token for token in listed.tokens or () if token.accessor_id}
        acl = await self._read_state()
        rows = [row for row in acl.tokens.rows.values() if not row.local]
        local = {row.accessor: content_hash(row) async for batch in in_batches(rows) for row in batch}
        for batch in self._find_changes(remote, local):
            reply = await self._call(
                self._primary, methods.ACL_TOKEN_BATCH_READ, a.TokenBatchReadRequest(accessor_ids=batch, **self._request())
            )
            if reply.redacted:
                raise RequestFailed(_HIDDEN)
            await propose(self._replica, AclSet(tokens=[a.build_token_row(token) for token in reply.tokens or ()]))
        await self._delete(local.keys() - remote.keys(), lambda ids: AclDelete(tokens=ids))
        self._finish("tokens", listed.index, remote)
        # Each change sends the whole list, so there are fewer rounds if it is long.
        await asyncio.sleep(len(remote) / _LISTED_PER_SECOND)

    async def _read_state(self) -> AccessControl:
        await self._replica.finish_entry()
        return self._store.acl

    def _find_changes(self, remote: Mapping[str, _Listed], local: Mapping[str, bytes | None]) -> Iterable[list[str]]:
        """Return the ids of new and changed objects in batches.

        Real Consul servers compute other hashes for tokens, so the index of the last change decides about those stored before.
        """
        changed = [key for key, row in remote.items() if local.get(key) != row.hash and self._stored.get(key) != row.modify_index]
        return [changed[start : start + _BATCH] for start in range(0, len(changed), _BATCH)]

    def _finish(self, kind: str, index: int, remote: Mapping[str, _Listed]) -> None:
        """Wait for changes after `index` in the next round. A lower index than before means that the primary was restored."""
        self._stored |= {key: row.modify_index for key, row in remote.items()}
        self._indexes[kind] = index if index >= self._indexes[kind] else 0

    async def _delete(self, keys: Iterable[str], make_command: Callable[[list[str]], Command]) -> None:
        deleted: Sequence[str] = sorted(keys)
        for start in range(0, len(deleted), _BATCH):
            await propose(self._replica, make_command(list(deleted[start : start + _BATCH])))
