"""A *view*: the instances of one service, as a subscription delivers them for one set of permissions.

The server first sends a snapshot of all instances. Then it sends only those that change, and a heartbeat every 2 s.
"""

import asyncio
import math
from bisect import bisect_left
from copy import copy
from itertools import compress
from typing import ClassVar, NamedTuple

from msgspec.structs import replace

from discovery.acl.check_secrets import list_secret_checks, may_write_check, protect_row
from discovery.acl.identity import Identity
from discovery.acl.instances import may_read_instance, reads_all_instances
from discovery.model.check_secrets import is_masked
from discovery.model.query_results import Topic
from discovery.model.records import CheckServiceNode
from discovery.model.rpc.requests import IndexedCheckServiceNodes, ServiceSpecificRequest, ServiceUpdate
from discovery.tasks import in_batches, runtime
from discovery.transport.rpc.subscriptions import has_leader

from .condition import Contact
from .record import name_instance


class ViewReply(IndexedCheckServiceNodes, frozen=True, kw_only=True):
    backend: ClassVar[bytes] = b"streaming"


class _UnconfirmedReply(ViewReply, frozen=True, kw_only=True):
    is_confirmed: ClassVar[bool] = False


class ViewKey(NamedTuple):
    """`name` keeps its letter case, because ACL rules distinguish `web` from `Web`."""

    name: str
    connect: bool
    datacenter: str
    token: str
    """Set only if this agent cannot compare permissions: its ACLs are off, or the service is in another datacenter."""
    sharing_key: str


class View:
    """Instances at `index`, sorted as servers sort them. `request` is sent to subscribe."""

    def __init__(self, key: ViewKey, request: ServiceSpecificRequest, topic: Topic) -> None:
        self.key = key
        self.request = request
        self.topic = topic
        self.index = 0
        self.cursor = ""
        self.instances: list[CheckServiceNode] = []
        self._keys: list[tuple[str, str]] = []
        self.status: ServiceUpdate | None = None
        """Last update from the server, without its instances."""
        self.used_at = runtime.monotonic()
        self.contact = Contact(self.used_at, self.used_at)
        self.current_at = -math.inf
        """Time at which the instances are known to have been those of the leader."""
        self.leader_found = asyncio.Event()
        """Event that is set when a forwarded read shows that its server has a leader."""
        self.resets = 0
        """Number of times that the instances were replaced without a higher index, as after a restore."""
        self.waiting = 0
        self.is_retired = False
        """Whether the subscription has ended for good. The view may remain for a while, so that another can take over."""
        self.task: asyncio.Task[None] | None = None
        self.confirmation: asyncio.Task[None] | None = None
        self.timer: asyncio.TimerHandle | None = None

    def may_pass_on_to(self, key: ViewKey, token: str, identity: Identity) -> bool:
        """Return whether this view has all the instances that a token could see so far, for its next view to take over."""
        if not self.instances or self.status is None or key.datacenter or self.key[:4] != key[:4]:
            return False
        # Replies to the anonymous token never say that they are filtered.
        is_complete = not self.status.results_filtered_by_acls and "anonymous" not in self.key.sharing_key
        # The server may have applied new permissions of this view's token, which other tokens with its key do not have.
        is_shared = self.key == key and self.status.permissions == identity.authorizer.key
        return is_complete or is_shared or self.request.token == token

    async def take_over(self, other: View, identity: Identity) -> None:
        """Take over the instances of `other` that `identity` may read. Take none if none remains."""
        # The other view may receive updates meanwhile. They replace its attributes, but do not change the objects.
        other = copy(other)
        status = other.status
        received_at = other.contact.received_at
        assert status is not None
        authorizer = identity.authorizer
        if not reads_all_instances(authorizer):
            readable = [may_read_instance(authorizer, each) async for batch in in_batches(other.instances) for each in batch]
            if not all(readable):
                other._keys = list(compress(other._keys, readable))
                other.instances = list(compress(other.instances, readable))
                status = replace(status, cursor="", results_filtered_by_acls=not identity.is_anonymous)
        # With credentials, the cursor is valid only for the same permissions, so a snapshot replaces these instances.
        if secret := [check async for batch in in_batches(other.instances) for check in list_secret_checks(batch)]:
            is_other_token = other.request.token != self.request.token
            if is_other_token and any(is_masked(check.definition) and may_write_check(authorizer, check) for check in secret):
                return
            other.instances = [protect_row(authorizer, each) async for batch in in_batches(other.instances) for each in batch]
        if other.instances:
            self._keys = other._keys
            self.instances = other.instances
            self.contact.received_at = received_at
            self.contact.has_snapshot = True
            self.current_at = other.current_at
            self.index = status.index
            self.cursor = status.cursor
            # With the index of the new permissions, a blocking query would miss the instances that the first update adds.
            changed_index = min(status.changed_index, identity.changed_index)
            self.status = replace(status, permissions=authorizer.key, changed_index=changed_index)

    async def apply(self, update: ServiceUpdate) -> bool:
        """Apply an update, and return whether the view now gives different replies.

        A reply that differs only in its age (`last_contact`) does not count as different. A large update is applied with pauses,
        and reads see the old instances until it is complete. Unchanged instances stay the same objects.
        """
        if update.is_snapshot or update.nodes or update.removed:
            keys, instances = ([], []) if update.is_snapshot else (self._keys.copy(), self.instances.copy())
            async for names in in_batches(update.removed):
                for key in names:
                    position, is_found = _locate(keys, key)
                    if is_found:
                        del keys[position], instances[position]
            async for batch in in_batches(update.nodes):
                for instance in batch:
                    key = name_instance(instance)
                    position, is_found = _locate(keys, key)
                    keys[position : position + is_found] = [key]
                    instances[position : position + is_found] = [self._reuse(key, instance)]
        else:
            keys = self._keys
            instances = self.instances
        before = self._describe()
        if update.index < self.index or (update.is_snapshot and update.index == self.index and instances != self.instances):
            # The state was restored, or the permissions have changed, while the view had no server.
            self.resets += 1
        self._keys = keys
        self.instances = instances
        self.index = update.index
        self.cursor = update.cursor
        self.status = replace(update, nodes=[], removed=[])
        now = runtime.monotonic()
        self.current_at = now - update.last_contact / 1e9
        self.contact = Contact(now, None, True, has_leader(update), None, self.contact.rejected_until)
        return self._describe() != before

    def _reuse(self, key: tuple[str, str], instance: CheckServiceNode) -> CheckServiceNode:
        position, is_found = _locate(self._keys, key)
        return self.instances[position] if is_found and self.instances[position] == instance else instance

    @property
    def reply_index(self) -> int:
        """Index that a server would return. It exceeds `index` if the permissions have changed after the instances."""
        return max(self.index, self.status.changed_index if self.status else 0)

    def measure_age_ns(self) -> int:
        return int((runtime.monotonic() - self.current_at) * 1e9) if self.status else 0

    def create_reply(self, nodes: list[CheckServiceNode], *, is_stale: bool, is_filtered: bool) -> ViewReply:
        is_confirmed = self.contact.unconfirmed_since is None
        index = self.reply_index
        return (ViewReply if is_confirmed else _UnconfirmedReply)(
            index=index,
            data_index=self.index if self.index < index else 0,
            last_contact=self.measure_age_ns() if is_stale else 0,
            known_leader=is_confirmed and self.status is not None and self.status.known_leader,
            consistency_level="stale" if is_stale else "leader",
            results_filtered_by_acls=is_filtered,
            nodes=nodes,
        )

    def _describe(self) -> tuple[object, ...]:
        status = self.status if self.contact.unconfirmed_since is None else None
        flags = status and (status.known_leader, self.contact.has_leader, status.results_filtered_by_acls)
        return self.index, self.reply_index, self.resets, flags

    def count_unused_seconds(self) -> float:
        return 0.0 if self.waiting else runtime.monotonic() - self.used_at


def _locate(keys: list[tuple[str, str]], key: tuple[str, str]) -> tuple[int, bool]:
    """Return the position at which `key` is or belongs in a sorted list, and whether it is there."""
    position = bisect_left(keys, key)
    return position, position < len(keys) and keys[position] == key
