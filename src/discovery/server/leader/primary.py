"""Calls from a secondary datacenter to the primary one, with a check that the primary datacenter is still the same cluster.

A secondary datacenter copies data such as policies and tokens from the primary datacenter, and deletes the copies of whatever is
missing there. If the primary datacenter loses its data and starts empty, the copies may be all that is left. Replication must not
delete them.

A *mark* is a value in the state that identifies a cluster. The primary datacenter has up to three kinds:

- The time at which its anonymous token was created. Consul has this token too, and so does every backup.
- Without ACLs, a hash of its Raft cluster id. The primary datacenter stores this hash in its own state when a secondary
  datacenter first asks for its marks, so later backups contain the hash.
- The trust domain of its mesh. Two clusters can be configured with the same domain, so the domains are compared only if one of
  the two datacenters knows no other mark.

A secondary datacenter that has no marks and no data yet trusts the first cluster that replies. It stores the marks of that
cluster as its *origin* (`Origin`). A cluster that ran on its own before has data that replication would replace, so it treats
the primary datacenter as a different cluster.

The rule: the secondary datacenter uses a reply only if the primary datacenter still has one of the marks in that origin. For
example:

1. `dc2` replicates from `dc1`, and stores the mark of `dc1` as its origin.
2. `dc1` loses all its servers, and starts again empty. Its new anonymous token gives it a new mark.
3. `dc2` does not find the new mark in its origin. Its calls to `dc1` raise `PrimaryReplaced`, and it keeps its copies.
4. The operator restores a backup in `dc1`. The old mark returns with the backup, and replication continues.

Instead of step 4, the operator can tell `dc2` to accept the new cluster (`Primary.accept`), which loses the copies. Or the
operator can promote `dc2` to be the primary datacenter. If `dc2` has copied everything at least once, it then presents the marks
of `dc1` as its own, so that the other secondary datacenters accept it.

Comparing the ids of servers or the current id of the Raft cluster would not work, because a backup may be restored on new
servers.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any, Final, Protocol

from msgspec.structs import replace

from discovery.acl.identity import ANONYMOUS_ACCESSOR, ANONYMOUS_SECRET, is_refusal
from discovery.acl.settings import AccessOptions
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, RequestFailed
from discovery.model import acl as a
from discovery.model.capabilities import is_unavailable
from discovery.model.commands import AclDelete, OriginChange
from discovery.model.rpc import methods
from discovery.model.rpc.datacenter_replication import Origin, ReplicationReport
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Request
from discovery.replication.replica import Replica
from discovery.server.access.remote_tokens import CallDatacenter
from discovery.state.acl import GLOBAL_MANAGEMENT_ID
from discovery.state.store import StateStore
from discovery.tasks import runtime
from discovery.telemetry import Metrics, fields

from . import propose
from .copying import Copier, Replication

_DOMAIN: Final = "domain-"
_BATCH: Final = 1000
_UNKNOWN_METHOD_SECONDS: Final = 600.0
"""Seconds for which this server avoids calling `Internal.Origin` after the primary datacenter did not know that method.

Consul's servers do not know the method, and would log an error for each call.
"""


class PrimaryReplaced(RequestFailed):
    def __init__(self, primary: str) -> None:
        super().__init__(
            f"the primary datacenter {primary} is a different or empty cluster, so this datacenter keeps its ACLs, intentions"
            f" and config entries: if {primary} has lost its data, restore a backup there, which loses later changes; or run"
            ' "discovery operator replication accept-primary" here, which replaces them'
        )


class NotPrimary(RequestFailed):
    """Error for a request that was meant for the primary datacenter, but has reached a secondary one."""

    def __init__(self, primary: str) -> None:
        super().__init__(f"not the primary datacenter, which is {primary}: set the same primary_datacenter on all servers")


class TrustDomains(Protocol):
    """Source of the mesh's trust domains, which help to recognize the primary datacenter. An empty string means none."""

    def get_copied(self, store: StateStore) -> str:
        """Return the trust domain that this datacenter has received from a primary datacenter."""

    def get_current(self, store: StateStore) -> str:
        """Return the trust domain of this datacenter, even if it has created that domain itself."""

    async def fetch(self) -> str:
        """Fetch the current trust domain of the primary datacenter. Raises `DiscoveryError`."""


def list_token_marks(store: StateStore) -> list[str]:
    """Return the mark that identifies this cluster by the creation time of its anonymous token, as a list with one item.

    Return an empty list if the store has no anonymous token.
    """
    token = store.acl.tokens.rows.get(ANONYMOUS_ACCESSOR)
    return [] if token is None else [_mark_token(token.created)]


def read_global_tokens(store: StateStore) -> dict[str, a.TokenRow]:
    return {row.accessor: row for row in store.acl.tokens.rows.values() if not row.local}


def _list_known_marks(store: StateStore) -> list[str]:
    # Copies from Consul or from an old backup have no stored origin.
    return store.origin.get().marks or list_token_marks(store)


def _has_marks(store: StateStore, marks: list[str]) -> bool:
    return set(marks) <= set(store.origin.get().marks)


def _mark_token(created: int) -> str:
    return f"acl-{created}"


class Primary:
    """A secondary datacenter's link to the primary datacenter.

    Calls raise `DiscoveryError`. The error is `PrimaryReplaced` if a different cluster now has the primary datacenter's name.
    """

    def __init__(
        self,
        *,
        options: AccessOptions,
        replica: Replica,
        call: CallDatacenter,
        metrics: Metrics,
        log: logging.Logger,
    ) -> None:
        self.name = options.primary_datacenter
        self.trust_domains: TrustDomains | None = None
        self.has_own_entries: Callable[[StateStore], bool] = lambda _: False
        """Returns whether the store has intentions or config entries that may not be copies. The mesh sets it."""
        self._replica = replica
        self._reader = replica.reader
        self._call = call
        self._metrics = metrics
        self._log = log
        self._replications: list[Replication] = []
        self._is_replaced = False
        self._is_confirmed = False
        """Whether the last check has recognized the primary datacenter as the same cluster, and no call has failed since."""
        self._origin_matched = asyncio.Event()
        """Event that is set whenever a check finds that the primary datacenter's identifying marks are all stored here."""
        self._lacks_method_until = 0.0
        self._change_lock = asyncio.Lock()
        metrics.replication_primary_replaced.read = lambda: float(self._is_replaced)

    def add_replication(self, copier: Copier) -> Replication:
        """Create a replication from the primary datacenter, and include it in `report`. The caller runs it on the leader."""
        self._replications.append(Replication(copier, self.name, self._note_complete_copy, self._metrics, self._log))
        return self._replications[-1]

    def report(self) -> ReplicationReport:
        states = [each.describe() for each in self._replications if each.is_running]
        return ReplicationReport(primary_datacenter=self.name, is_primary_replaced=self._is_replaced, replications=states)

    async def delete_token_copies(self) -> None:
        """Delete the copies of global tokens, on a leader that does not replicate tokens. Runs until it is cancelled.

        The copies are no longer updated, so revoked tokens would become valid again if this datacenter became the primary one.

        The deletion waits until a check has confirmed that the copies came from the configured primary datacenter. Otherwise, if
        the real primary datacenter were given a wrong `primary_datacenter`, it would delete its own tokens as copies.
        """
        self._origin_matched.clear()
        await self._origin_matched.wait()
        # The anonymous token goes first: without it, servers that expect copies ask the primary datacenter for missing tokens.
        copies = sorted(await self._reader.read(read_global_tokens))
        for start in range(0, len(copies), _BATCH):
            await propose(self._replica, AclDelete(tokens=copies[start : start + _BATCH]))
        if copies:
            self._log.warning(
                "copies of global tokens deleted, because this server does not replicate tokens; to copy them again, set"
                " acl.enabled and acl.enable_token_replication on all servers",
                extra=fields(tokens=len(copies)),
            )
        await asyncio.Event().wait()

    # --- Calls ---

    async def call[Reply](self, method: Method[Any, Reply], request: Request) -> Reply:
        """Execute a request in the primary datacenter, and check that it is still the cluster from which the copies came.

        For a write, the check comes first. For a read, it comes afterwards, because the cluster may be replaced while the read
        waits.

        If the previous call has failed, a read is checked both before and after. Otherwise an empty cluster could answer the
        read, be restored from a backup, and then pass the check.
        """
        if method.write or not self._is_confirmed:
            await self._check()
        try:
            reply = await self.call_unchecked(method, request)
        except DiscoveryError as error:
            self._is_confirmed = False
            if is_refusal(error):
                await self._check()
            raise
        if not method.write:
            await self._check()
        return reply

    async def call_unchecked[Reply](self, method: Method[Any, Reply], request: Request) -> Reply:
        """Execute a request in whichever cluster has the name of the primary datacenter."""
        return await self._call(self.name, method, replace(request, datacenter=self.name))

    async def is_management_token(self, secret: str) -> bool:
        """Return whether `secret` is a global management token in the primary datacenter, even if its cluster was replaced."""
        token = await self._fetch_token(secret)
        return token is not None and not token.local and any(link.id == GLOBAL_MANAGEMENT_ID for link in token.policies or ())

    async def _fetch_token(self, secret: str) -> a.AclToken | None:
        request = a.TokenReadRequest(token_id=secret, token_id_type=a.SECRET, token=secret)
        return (await self.call_unchecked(methods.ACL_TOKEN_READ, request)).token

    # --- Origin ---

    async def accept(self) -> None:
        """Accept the cluster that now has the primary datacenter's name, so that replication replaces the copies by its data.

        Call this method only on the leader. Nothing changes if the copies already come from that cluster.
        """
        with suppress(DiscoveryError):
            await self._check()
            return
        async with self._change_lock:
            marks = await self._fetch_marks(())
            if not marks and self.trust_domains is not None:
                marks = [_DOMAIN + await self.trust_domains.fetch()]
            await propose(self._replica, OriginChange(Origin(marks=marks, is_partial=True)))
            self._is_replaced = False
            for each in self._replications:
                each.reset()
        self._log.warning("primary datacenter accepted, its data replaces the copies", extra=fields(datacenter=self.name))

    async def _check(self) -> None:
        try:
            await self._compare_marks()
        except DiscoveryError:
            self._is_confirmed = False
            raise
        self._is_confirmed = True

    async def _compare_marks(self) -> None:
        found = await self._fetch_marks(await self._reader.read(_list_known_marks))
        known = await self._reader.read(_list_known_marks)
        self._is_replaced = not await self._is_same_origin(known, found)
        if self._is_replaced:
            raise PrimaryReplaced(self.name)
        if not await self._reader.read(_has_marks, found) and self._replica.leader_ready:
            await self._add_marks(known, found)
        if await self._reader.read(_has_marks, found) and found:
            self._origin_matched.set()

    async def _is_same_origin(self, known: list[str], found: list[str]) -> bool:
        if found and any(not mark.startswith(_DOMAIN) for mark in known):
            return not set(known).isdisjoint(found)
        # This is the first contact, or the primary datacenter runs Consul without ACLs, which offers only its roots.
        domains = self.trust_domains
        if domains is not None and (copied := await self._reader.read(domains.get_copied)):
            domain = await domains.fetch()
            return domain == copied or _DOMAIN + domain in known
        # An origin is partial from the first contact or the operator's consent until everything is copied.
        if await self._reader.read(lambda store: store.origin.get().is_partial or not self.has_own_entries(store)):
            return True
        # A former primary datacenter has the domain that its successor has copied.
        return domains is not None and "" != await self._reader.read(domains.get_current) == await domains.fetch()

    async def _add_marks(self, known: list[str], found: list[str]) -> None:
        async with self._change_lock:
            # A rejection, such as for a full disk, must not stop the replication. The next check tries again.
            with suppress(RequestFailed):
                stored = await self._reader.read(lambda store: store.origin.get())
                if await self._reader.read(_list_known_marks) == known and not set(found) <= set(stored.marks):
                    origin = Origin(marks=sorted({*known, *found}), is_partial=stored.is_partial or not stored.marks)
                    await propose(self._replica, OriginChange(origin))

    async def _note_complete_copy(self) -> None:
        async with self._change_lock:
            stored = await self._reader.read(lambda store: store.origin.get())
            if stored.is_partial and all(each.has_copied for each in self._replications if each.is_running):
                await propose(self._replica, OriginChange(Origin(marks=stored.marks)))

    async def _fetch_marks(self, known: Collection[str]) -> list[str]:
        """Fetch the values that identify the current cluster of the primary datacenter, except its trust domain.

        The calls do not use the replication token, because that token may not exist in a new cluster.
        """
        if runtime.monotonic() < self._lacks_method_until:
            marks = await self._fetch_token_marks()
            if marks and marks[0] in known:
                return marks
        try:
            return (await self.call_unchecked(methods.INTERNAL_ORIGIN, Request())).marks
        except DiscoveryError as error:
            if not is_unavailable(error):
                raise
        self._lacks_method_until = runtime.monotonic() + _UNKNOWN_METHOD_SECONDS
        return await self._fetch_token_marks()

    async def _fetch_token_marks(self) -> list[str]:
        try:
            token = await self._fetch_token(ANONYMOUS_SECRET)
        except DiscoveryError as error:
            if error.kind is ErrorKind.ACL_DISABLED:
                return []
            # If a rejection were passed on, the caller would conclude that the client's token was rejected.
            if not is_refusal(error):
                raise
            token = None
        if token is None:
            raise RequestFailed(f"the primary datacenter {self.name} has not set up its ACLs yet")
        return [_mark_token(int(token.create_time))]
