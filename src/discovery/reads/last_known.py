"""The records that DNS keeps for an outage, which the agent also saves. Two options enable them.

- `serve_stale_for` limits the time since a reply was read. Source: RFC 8767, "Serving Stale Data to Improve DNS Resiliency".
- `use_cache` refreshes each service and node, so that an outage begins with current data however old the last lookup is.
  Prepared queries cannot block, so `cache_max_age` limits their age. Source: Consul's observed responses.

They belong to DNS and not to a token, so a new token inherits them until a server has said what it may read. They take each reply
with a whole service that passes through the agent, if DNS may read it.
"""

import math
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from discovery.acl.authorizer import Authorizer
from discovery.acl.identity import Identity
from discovery.acl.instances import can_read_instances, may_read_instance, reads_all_instances
from discovery.acl.permissions import NODE, Access
from discovery.base.bounded_map import BoundedMap
from discovery.base.errors import DiscoveryError
from discovery.model.rpc import methods
from discovery.model.rpc.requests import IndexedNodeServices, PreparedQueryExecuteResponse, QueryOptions
from discovery.tasks import in_batches, runtime

from .answer_file import Answer, AnswerFile, Contents, Grant, StoredReply, name_lookup
from .cluster_tracker import SETTLE_SECONDS
from .dns_token import DnsToken
from .record import DNS_PERMISSIONS, Holder, Key, Record, Version, name_instance, name_read
from .records import Records

MAX_LOOKUPS: Final = 4096
KEEP_SECONDS: Final = 3 * 86400.0
"""Maximum time for which `use_cache` refreshes an unused record, or serves one during an outage, as in Consul."""
_MAX_AGE_ERROR: Final = 0.01
"""Fraction of `serve_stale_for` by which the file may overstate an age. It saves writes while a reply does not change."""


class Retention(NamedTuple):
    """The options of the same names in `dns_config`."""

    serve_stale_for: float = 0.0
    use_cache: bool = False
    cache_max_age: float = 0.0


class _Lookup(msgspec.Struct):
    """Kept record. `Answer` explains `file_key` and `service`."""

    record: Record
    file_key: bytes
    service: bytes
    token: str | None = None
    """Token with which `file_key` was computed."""
    saved: object = None
    saved_at: float = -math.inf


class LastKnown:
    def __init__(self, records: Records, token: DnsToken) -> None:
        self._records = records
        self._cluster = records.cluster
        self._token = token
        self._grant = Grant()
        self._file: AnswerFile | None = None
        self._lookups: BoundedMap[bytes, _Lookup] = BoundedMap(MAX_LOOKUPS)
        self._by_service: dict[bytes, dict[bytes, Record]] = {}
        self.retention = Retention()
        self._cluster.on_changed = self._save
        records.kept = self._by_service
        records.may_keep = self._may_take
        records.on_stored = self._on_stored

    def configure(self, retention: Retention) -> None:
        self.retention = retention
        self._cluster.distrust_seconds = retention.serve_stale_for or SETTLE_SECONDS
        if not retention.use_cache:
            self._records.stop_all(Holder.DNS)
            if not retention.serve_stale_for:
                self._clear()
        self._save()

    def find(self, read: bytes, method: str, request: QueryOptions) -> Record | None:
        lookup = self._lookups.get(read) or (self._lookups.get(name_lookup(method, request)) if self._lookups else None)
        return lookup.record if lookup else None

    def is_recent(self, record: Record, method: str) -> bool:
        serve_stale_for, use_cache, cache_max_age = self.retention
        cache_seconds = (cache_max_age if method == methods.PREPARED_QUERY_EXECUTE else 0) or KEEP_SECONDS
        return runtime.monotonic() - record.read_at < max(serve_stale_for, cache_seconds if use_cache else 0)

    def keep(self, key: Key, method: str, request: Any, *, has_content: bool) -> Record | None:
        """Return the record for a lookup that a server has answered, or None if it is not worth keeping."""
        lookup = self._lookups.get(key.read)
        if lookup is not None and lookup.token == request.token and lookup.record.key == key:
            self._lookups.touch(key.read)
            return lookup.record
        file_key = name_lookup(method, request)
        old = lookup or self._lookups.get(file_key)
        if old is None and not (has_content and (self.retention[:2] != (0, False) or self._cluster.is_new)):
            return None
        whole = self._records.find_whole(method, request)
        service = name_read(method, whole, self._records.datacenter) if whole else b""
        if old is not None:
            self._remove(old)
        record = self._add(key, file_key, service, request.service_tag if whole and not whole.connect else "", request.token)
        if old is not None and record.reply is None:
            record.take_over(old.record)
        return record

    def _add(self, key: Key, file_key: bytes, service: bytes, tag: str, token: str | None = None) -> Record:
        record = self._records.hold(key, Holder.DNS)
        record.tag = tag
        self._by_service.setdefault(service, {})[key.read] = record
        for evicted in self._lookups.put(key.read, _Lookup(record, file_key, service, token)):
            self._remove(evicted)
        return record

    def _remove(self, lookup: _Lookup) -> None:
        read = lookup.record.key.read
        self._lookups.pop(read)
        del self._by_service[lookup.service][read]
        if not self._by_service[lookup.service]:
            del self._by_service[lookup.service]
        self._records.release(lookup.record, Holder.DNS)

    def drop(self, read: bytes) -> None:
        if (lookup := self._lookups.get(read)) is not None:
            self._remove(lookup)
            if self._file is not None:
                self._file.save_now()

    def _clear(self) -> None:
        for read in list(self._lookups.keys()):
            self.drop(read)

    async def _may_take(self, permissions: str, is_complete: bool) -> bool:
        """Return whether DNS may now read a reply with a whole service, which was read with `permissions`."""
        if not self._records.identities.enabled:
            return permissions == self._token.secret
        identity = await self._token.confirm()
        return identity is not None and (
            permissions == identity.sharing_key or (is_complete and reads_all_instances(identity.authorizer))
        )

    # --- File --------------------------------------------------------------------------------------------------------

    async def load(self, data_dir: Path) -> bool:
        """Read the answers of the agent's previous run, and return whether there are any. Then keep the file up to date."""
        self._file = AnswerFile(data_dir, self._capture)
        contents = await self._file.load()
        if contents is None:
            return False
        permissions = DNS_PERMISSIONS if self._records.identities.enabled else self._token.secret
        for answer in reversed(contents.answers):
            # The clock may have been set back. A small step must not discard the answers, and a large one must not renew them.
            age = abs(runtime.time() - answer.read_at)
            if age < self.retention.serve_stale_for:
                record = self._add(Key(answer.read or answer.key, permissions), answer.key, answer.service, answer.tag)
                record.reply = reply = answer.reply
                record.inherited_at = runtime.monotonic() - age
                record.version = Version(0, reply.data_index or reply.index, record.inherited_at)
                record.cluster_hash = answer.cluster_hash
                record.is_stripped = True
                if answer.inherited and not isinstance(reply, IndexedNodeServices):
                    stored = {name_instance(each): each for each in reply.nodes or ()}
                    record.inherited = {name: stored.pop(name) for name in sorted(answer.inherited & stored.keys())}
                    record.reply = replace(reply, nodes=list(stored.values()))
        if self._lookups:
            self._cluster.known = contents.cluster
            self._grant = contents.grant
        else:
            self._save()
        return bool(self._lookups)

    async def close(self) -> None:
        file = self._file
        self._file = None
        try:
            if file is not None:
                await file.close()
        finally:
            self._clear()

    def _on_stored(self, record: Record) -> None:
        lookup = self._lookups.get(record.key.read)
        if lookup is None or lookup.record is not record:
            return
        reply = record.reply
        # Prepared queries have no useful index or stable order.
        is_query = isinstance(reply, PreparedQueryExecuteResponse)
        contents = {(each.node.address, each.service.address, each.service.port) for each in reply.nodes or ()} if is_query else 0
        has_splits = is_query and reply.splits
        parts = (reply.splits, {(name_instance(each), *each.service.tags) for each in reply.nodes or ()}) if has_splits else None
        state = (contents or record.version.data_index, parts, record.cluster_hash, len(record.inherited))
        if state != lookup.saved or record.read_at - lookup.saved_at > self.retention.serve_stale_for * _MAX_AGE_ERROR:
            lookup.saved = state
            lookup.saved_at = runtime.monotonic()
            self._save()

    def _save(self) -> None:
        if self._file is not None:
            self._file.save_soon()

    def _capture(self) -> Contents:
        now = runtime.monotonic()
        answers = [
            Answer(
                each.file_key,
                record.merge(),
                runtime.time() - now + record.read_at,
                record.cluster_hash,
                frozenset(record.inherited),
                read,
                each.service,
                record.tag,
            )
            for read, each in reversed(self._lookups.items())
            if now - (record := each.record).read_at < self.retention.serve_stale_for
        ]
        return Contents(self._cluster.known, self._grant, answers)

    # --- Permissions -------------------------------------------------------------------------------------------------

    async def judge(self, identity: Identity | None) -> None:
        """Drop the records that the DNS token may no longer read in full. None means that it was rejected."""
        if identity is not None and identity.sharing_key == self._grant.sharing_key and self._grant.reads_all is not None:
            return
        is_foreign = await self.is_token_foreign()
        # Every cluster has an anonymous token, so its existence does not show that an operator has created it again.
        if is_foreign and (identity is None or (identity.is_anonymous and not can_read_instances(identity))):
            return
        if identity is None:
            self._clear()
            return
        reads_all = reads_all_instances(identity.authorizer)
        grant = Grant(identity.sharing_key, identity.authorizer.key, self._cluster.current_hash, reads_all)
        # A sharing key contains an index, which has no meaning in another cluster.
        is_other_cluster = self._cluster.is_new or grant.cluster_hash != self._grant.cluster_hash
        is_covered = is_other_cluster and (reads_all or grant.rules_key == self._grant.rules_key)
        if not (is_covered or grant.sharing_key == self._grant.sharing_key):
            for read, lookup in list(self._lookups.items()):
                record = lookup.record
                record.reply = record.narrow(record.reply)
                if not await self._is_readable(record.merge(), identity.authorizer):
                    self.drop(read)
        # The identity may still come from the previous cluster. Only a successful read shows that the new one has the token.
        self._set_grant(replace(grant, cluster_hash=self._grant.cluster_hash) if is_foreign else grant)

    async def _is_readable(self, reply: StoredReply, authorizer: Authorizer) -> bool:
        """Return whether this agent can tell that a token may read a reply. Other clusters have their own permissions."""
        if isinstance(reply, IndexedNodeServices):
            node = reply.node_services.node if reply.node_services else None
        else:
            node = reply.nodes[0].node if reply.nodes else None
        if node is None or node.datacenter != self._records.datacenter or node.peer_name:
            return False
        if isinstance(reply, IndexedNodeServices):
            return authorizer.allows(NODE, Access.READ, node.node)
        return reads_all_instances(authorizer) or all(
            [all(may_read_instance(authorizer, each) for each in batch) async for batch in in_batches(reply.nodes or ())]
        )

    def note_accepted_token(self) -> None:
        if self._grant.cluster_hash != self._cluster.current_hash:
            self._set_grant(replace(self._grant, cluster_hash=self._cluster.current_hash))

    def _set_grant(self, grant: Grant) -> None:
        if grant != self._grant:
            self._grant = grant
            self._save()

    async def is_token_foreign(self) -> bool:
        """Return whether the servers are a new cluster that has never accepted the DNS token, and so cannot have revoked it."""
        was_new = self._cluster.is_new
        # If no server replies, the last known cluster decides.
        with suppress(DiscoveryError):
            await self._cluster.check()
        return (was_new or self._cluster.is_new) and self._grant.cluster_hash != self._cluster.current_hash
