"""Answers to questions about callers, computed from the records of one datacenter. The module is pure.

An answer must never suggest that a service has no callers where it cannot know. So each time in which an agent may have had
lookups missing from its record becomes a `Lack`. Lookups that are not due for a report yet do not count: the answer's
period ends before them, with the oldest last report of a running agent. Times are whole seconds since 1970 until they enter the
answer.
"""

import heapq
import re
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from functools import cache
from itertools import count
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from discovery.acl.identity import Identity
from discovery.acl.permissions import ACL, NODE, QUERY, SERVICE, Access
from discovery.api_client.callers import has_match
from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.model.mesh.config_entries import WILDCARD
from discovery.model.server_members import ALIVE, CAPABILITIES_TAG, LEFT, Member
from discovery.state.lookup import is_uuid
from discovery.syntax.timestamp import Timestamp

from . import record as r
from . import schema as s
from .record import ANY, Entry, Record

MIN_PERIOD_SECONDS: Final = r.SILENT_SECONDS + r.BUSY_SECONDS
"""Shortest requested period. Each agent that is not silent has then reported at least the first minute of it."""
RESTART_SECONDS: Final = 120
"""Longest time before a start that counts as an orderly restart, including the restart that enables the feature."""
GONE_SECONDS: Final = 24 * 3600
"""Time for which an agent counts as down after its last report, even if gossip and the catalog have forgotten it."""

_IDENTITY: Final = attrgetter(
    "service", "datacenter", "peer", "node_datacenter", "node", "address", "via", "tag", "detail", "accessor_id"
)


class Cluster(msgspec.Struct, frozen=True, kw_only=True):
    """What a server knows about its datacenter apart from the records. Keys and sets have the names as `to_key` returns them."""

    datacenter: str
    now: int
    members: Mapping[str, Member] = {}
    agents: Mapping[str, str] = {}
    """Name of each node of the catalog that has an agent. A server that has just started does not know all members yet."""
    addresses: Mapping[str, str] = {}
    """Name of the node with each IP address."""
    services: Mapping[str, str] = {}
    """Registered spelling of each name that has an instance or a proxy."""
    applications: Collection[str] = ()
    """The services that are neither proxies nor gateways, nor `consul`."""
    exported: Collection[str] = ()
    """The services that cluster peers may use. `*` stands for all."""
    list_tags: Callable[[str], Iterable[Iterable[str]]] = lambda service: ()
    describe_token: Callable[[str], str] = lambda accessor: ""


class _Period(NamedTuple):
    reason: str
    start: int
    end: int


def to_key(name: str) -> str:
    """Return a name as the entries of a record spell it."""
    return r.shorten(fold(name))


def format_time(seconds: int) -> str:
    return str(Timestamp(seconds * 10**9))


def compute(
    request: s.ReadRequest,
    identity: Identity,
    cluster: Cluster,
    records: Iterable[Record],
    others: Mapping[str, s.ReadReply] | None = None,
) -> Generator[None, None, s.ReadReply]:
    """Return the reply to `request`, in steps. `others` has the reply of each other datacenter, which is empty if it failed."""
    builder = _Builder(request, identity, cluster)
    if builder.may_ask:
        unseen = {*cluster.members, *cluster.agents}
        for record in records:
            unseen.discard(to_key(record.node))
            builder.add_record(record)
            yield
        for key in sorted(unseen):
            builder.add_record(Record(cluster.members[key].name if key in cluster.members else cluster.agents[key]))
            yield
        for datacenter, reply in (others or {}).items():
            yield from builder.add_datacenter(datacenter, reply)
    return (yield from builder.finish())


def _has_final_report(record: Record) -> bool:
    """Return whether an agent has reported its orderly stop, and no server has seen it run since."""
    return any(last.is_stopped and record.time <= last.end + r.CLOCK_TOLERANCE_SECONDS for last in record.periods[-1:])


def _find_reason(record: Record, cluster: Cluster) -> str:
    """Return why the agent of a record does not report now. The text is empty if it does, restarts, or is gone for good."""
    key = to_key(record.node)
    member = cluster.members.get(key)
    age = cluster.now - record.time
    if member is None:
        return s.DOWN if key in cluster.agents or (age < GONE_SECONDS and not _has_final_report(record)) else ""
    if member.status != ALIVE:
        is_same_run = r.TAG in member.tags and (not record.run_tag or record.run_tag.startswith(member.tags[r.TAG]))
        # An agent that has not left may have restarted behind a partition, where it serves stale answers.
        is_expected = member.status == LEFT or age <= RESTART_SECONDS
        return "" if _has_final_report(record) and is_same_run and is_expected else s.DOWN
    if CAPABILITIES_TAG not in member.tags:
        return s.CONSUL
    if r.TAG not in member.tags:
        return s.OFF
    return "" if record.periods and cluster.now - record.periods[-1].end <= r.SILENT_SECONDS else s.SILENT


def _find_gaps(record: Record, *, is_gone: bool) -> Iterator[_Period]:
    """Yield the earlier times in which an agent ran without counting, or lost its counts, oldest first."""
    end = record.first
    tolerance = RESTART_SECONDS
    stayed_stopped = False
    for period in record.periods:
        if period.start - end > tolerance and not stayed_stopped:
            yield _Period(s.GAP, end, period.start)
        end = period.end
        tolerance = RESTART_SECONDS if period.is_stopped else 0
        stayed_stopped = period.is_stopped and bool(record.run_tag) and end >= record.unverified_until
    if is_gone and not _has_final_report(record):
        # It may have counted until its next report was due.
        yield _Period(s.GAP, end, record.time + r.SILENT_SECONDS)


class _Builder:
    """Parts of one answer, to which the records and the replies of other datacenters are added."""

    def __init__(self, request: s.ReadRequest, identity: Identity, cluster: Cluster) -> None:
        self._request = request
        self._cluster = cluster
        self._service = to_key(request.service)
        self._node = to_key(request.node)
        self._may_read = cache(lambda resource, name: identity.authorizer.allows(resource, Access.READ, name))
        # The actual rules decide, or the ACLs' report mode would list `acl:read` as missing for every reader.
        self._sees_tokens = identity.authorizer.actual.allows(ACL, Access.READ, "")
        self._has_match = cache(lambda service, tag: has_match(tag, cluster.list_tags(service)))
        self._format_time = cache(format_time)
        seconds = max(request.seconds, MIN_PERIOD_SECONDS) if request.seconds > 0 else r.RETENTION_SECONDS
        self._asked_start = max(cluster.now - seconds, 0)
        self._oldest = max(self._asked_start, cluster.now - r.RETENTION_SECONDS)
        self._first = cluster.now
        """Start of the first period of any agent."""
        self._kept_since = 0
        """Time of the first report. Before it, no server noted the agents that did not count, or kept those that are gone."""
        self._others_start = 0
        """Time since which all other datacenters have counted."""
        self._reported_until = format_time(cluster.now)
        self._rows: list[tuple[str, int, s.Caller]] = []
        """Heap with the earliest last use at its top."""
        self._numbers = count()
        self._used: set[str] = set()
        self._missing: list[tuple[str, str, list[_Period]]] = []
        """Node, datacenter, and the periods that are missing for one reason."""
        self._missing_elsewhere: list[s.Lack] = []
        self._is_truncated = False
        rules = identity.authorizer
        sees_service = self._sees_service(request.service) if request.service else rules.allows_any(Access.READ, (SERVICE,))
        self.may_ask = sees_service and (not request.node or self._may_read(NODE, request.node))
        """Whether the token may read what the request names. If not, the answer must not depend on the records."""
        # The anonymous token must not learn whether hidden objects exist, but must know that the answer may be missing some.
        # The report mode hides nothing.
        is_anonymous = identity.is_anonymous and rules is rules.actual
        resources = [NODE] * (not request.unused) + [SERVICE] * (not request.service) if is_anonymous else []
        self._is_hidden = not (self.may_ask and all(rules.allows_all(resource, Access.READ) for resource in resources))

    def add_record(self, record: Record) -> None:
        cluster = self._cluster
        reason = _find_reason(record, self._cluster)
        member = cluster.members.get(to_key(record.node))
        is_gone = not reason and (member is None or member.status == LEFT)
        if record.periods:
            self._first = min(self._first, record.periods[0].start)
        self._kept_since = r.find_earlier(self._kept_since, record.kept_since)
        counted_until = record.periods[-1].end if record.periods else record.first
        self._add_missing_source(record.node, _find_gaps(record, is_gone=is_gone))
        if reason:
            self._add_missing_source(record.node, [_Period(reason, counted_until, cluster.now)])
        elif not is_gone:
            self._reported_until = min(self._reported_until, self._format_time(counted_until))
        # A folded entry may have lookups from the address of the requested node, or of a missing tag.
        folded = record.entries if self._request.missing or self._node not in ("", to_key(record.node)) else ()
        if dropped := max([record.dropped, *(entry.last for entry in folded if entry.address == ANY)]):
            self._add_missing_source(record.node, [_Period(s.DROPPED, 0, dropped)])

        rows: dict[object, s.Caller] = {}
        for entry in filter(self._selects, record.entries):
            is_open = entry.is_open and not reason and not is_gone
            open_until = counted_until if entry.is_open else 0
            last = cluster.now if is_open else min(max(entry.last, open_until), cluster.now)
            if last < self._oldest:
                continue
            if self._request.unused:
                self._used.add(entry.service)
            elif row := self._show(record.node, entry, last, is_open=is_open):
                # Entries may differ only in what the token may not see.
                key = _IDENTITY(row)
                if same := rows.get(key):
                    row = replace(row, first=min(row.first, same.first), last=max(row.last, same.last))
                    row = replace(row, count=row.count + same.count, open=row.open or same.open)
                rows[key] = row
        for row in rows.values():
            self._add_row(row)

    def _selects(self, entry: Entry) -> bool:
        """Return whether the question is about the service of `entry`."""
        request = self._request
        cluster = self._cluster
        is_same_query = bool(request.query) and entry.via != "upstream" and entry.detail == to_key(request.query)
        if self._service and entry.service != self._service and not is_same_query:
            return False
        if not (request.service or request.unused or request.missing or request.origin):
            return True
        is_bare_name = bool(request.service) and request.peer is None
        if fold(entry.datacenter or cluster.datacenter) != fold(request.origin or cluster.datacenter):
            return is_bare_name and not request.origin and entry.service not in cluster.services
        if fold(entry.peer) != (request.peer or ""):
            return is_bare_name or is_same_query
        return not (request.missing and not request.origin and self._has_instance(entry.service, entry.tag))

    def _has_instance(self, key: str, tag: str) -> bool:
        return key in self._cluster.services and (tag in ("", ANY) or self._has_match(self._cluster.services[key], tag))

    def _sees_service(self, name: str) -> bool:
        return self._may_read(SERVICE, self._cluster.services.get(to_key(name), name))

    def _show(self, node: str, entry: Entry, last: int, *, is_open: bool) -> s.Caller | None:
        """Return the row for an entry, or None if it is about another node than the requested one, or hidden from the token."""
        cluster = self._cluster
        address_node = cluster.addresses.get(entry.address, "")
        if self._node and self._node not in (to_key(node), to_key(address_node)):
            return None
        is_named = entry.service == self._service
        service = cluster.services.get(entry.service, self._request.service if is_named else entry.service)
        sees_nodes = self._may_read(NODE, node) and self._may_read(NODE, address_node or node)
        reveals_query = self._request.query and not (is_named or self._sees_detail(entry))
        if reveals_query or not (sees_nodes and self._may_read(SERVICE, service)):
            self._is_hidden = True
            return None
        accessor = entry.accessor if self._sees_tokens else ""
        return s.Caller(
            service=service,
            datacenter=entry.datacenter or ("" if entry.peer else cluster.datacenter),
            peer=entry.peer,
            node=node,
            node_datacenter=cluster.datacenter,
            address=entry.address,
            address_node=address_node,
            via=entry.via,
            tag=entry.tag,
            detail=entry.detail if self._sees_detail(entry) else "",
            accessor_id=accessor,
            token_description=accessor and cluster.describe_token(accessor),
            count=entry.count,
            first=self._format_time(min(entry.first, last)),
            last=self._format_time(last),
            open=is_open,
        )

    def _sees_detail(self, entry: Entry) -> bool:
        if entry.detail in ("", ANY):
            return True
        if entry.via == "upstream":
            return self._sees_service(entry.detail)
        # The ID of a prepared query is enough to execute it with its stored token.
        return self._sees_tokens or (not is_uuid(entry.detail) and self._may_read(QUERY, entry.detail))

    def _add_row(self, row: s.Caller) -> None:
        heapq.heappush(self._rows, (row.last, next(self._numbers), row))
        if len(self._rows) > s.MAX_ROWS:
            heapq.heappop(self._rows)
            self._is_truncated = True

    def _add_missing_source(self, node: str, periods: Iterable[_Period], datacenter: str = "") -> None:
        if recent := [period for period in periods if period.end >= self._oldest]:
            shown = node if node and self._may_read(NODE, node) else ""
            self._missing.append((shown, datacenter or self._cluster.datacenter, recent))

    def add_datacenter(self, datacenter: str, reply: s.ReadReply) -> Iterator[None]:
        """Add the lookups that the agents of another datacenter have seen."""
        answer = reply.answer
        # If that datacenter hides a service from the token, the service would look unused.
        if answer is None or (answer.hidden and self._request.unused):
            self._add_missing_source("", [_Period(s.DATACENTER, 0, self._cluster.now)], datacenter)
        if answer is None:
            return
        self._is_hidden |= answer.hidden
        self._is_truncated |= answer.truncated
        self._reported_until = min(self._reported_until, reply.reported_until)
        self._used.update(reply.used)
        self._missing_elsewhere += answer.lacking
        if reply.is_short:
            self._others_start = max(self._others_start, Timestamp.parse(answer.start) // 10**9)
        for row in answer.callers:
            registered = self._cluster.services.get(to_key(row.service))
            if self._request.missing and self._has_instance(to_key(row.service), row.tag):
                continue
            if self._sees_service(row.service):
                self._add_row(replace(row, service=registered or row.service))
            else:
                self._is_hidden = True
            yield

    def finish(self) -> Generator[None, None, s.ReadReply]:
        request = self._request
        cluster = self._cluster
        is_known = self._rows or self._service in cluster.services
        if self.may_ask and not (is_known or request.origin) and re.search(r"[^\w-]", request.service):
            raise InvalidRequest(f"Unknown name {request.service!r}: expected a service, or the DNS name of a service or query")
        unused = set(cluster.applications) - self._used if request.unused else set()
        names = self._used if request.origin else unused
        visible = sorted(cluster.services.get(name, name) for name in names if self._sees_service(name))
        self._is_hidden |= len(visible) < len(names)
        if self._concerns_peers(visible):
            self._add_missing_source("", [_Period(s.PEERS, 0, cluster.now)])
        start = min(max(self._oldest, self._first, self._kept_since, self._others_start), cluster.now)
        start_text = format_time(start)
        lacking = [
            replace(missing, start=max(missing.start, start_text))
            for missing in self._missing_elsewhere
            if missing.end >= start_text
        ]
        for node, datacenter, periods in self._missing:
            # A gap that ends with the start of the answer's period lies before it.
            if within := [each for each in periods if each.end > start or each.reason != s.GAP]:
                since, end = (self._format_time(min(max(time, start), cluster.now)) for time in (within[0].start, within[-1].end))
                lacking.append(s.Lack(node=node, datacenter=datacenter, reason=within[0].reason, start=since, end=end))
            yield
        callers = sorted((row for _, _, row in self._rows), key=_IDENTITY)
        yield
        is_short = start > self._asked_start
        without_lookups = [] if request.origin else visible
        is_blind = any(lack.reason != s.PEERS for lack in lacking)
        unknown = {name for name in without_lookups if is_blind or self._concerns_peers([name])}
        answer = s.Answer(
            callers=callers,
            unused=[name for name in without_lookups if name not in unknown],
            unknown=sorted(unknown),
            start=start_text,
            end=format_time(cluster.now),
            # The order must not reveal a hidden name.
            lacking=sorted(lacking, key=attrgetter("datacenter", "node", "start", "reason", "end")),
            complete=not (lacking or self._is_hidden or self._is_truncated or (is_short and request.seconds > 0)),
            hidden=self._is_hidden,
            truncated=self._is_truncated,
        )
        reply = s.ReadReply(answer=answer, used=visible if request.origin else [], is_short=is_short and self.may_ask)
        return replace(reply, reported_until=max(start_text, self._reported_until))

    def _concerns_peers(self, unused: list[str]) -> bool:
        """Return whether cluster peers may use a service that the question is about."""
        request = self._request
        exported = self._cluster.exported
        if request.origin or request.node:
            return False
        named = [request.service] if request.service else exported
        names = unused if request.unused else named
        return any((WILDCARD in exported or to_key(name) in exported) and self._sees_service(name) for name in names)
