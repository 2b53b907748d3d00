"""Requests, replies and RPC methods for callers. Consul has none of them.

Times in an answer are RFC 3339 texts in UTC with whole seconds, so they can be compared as texts.
"""

from typing import Final

from discovery.model.records import Record
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryMeta, QueryOptions, Request
from discovery.syntax.field_names import always, new_list

MAX_ROWS: Final = 25_000
"""Maximum number of callers in one answer."""
UNUSED_SECONDS: Final = 7 * 24 * 3600
"""Default period of the question for unused services."""

DOWN: Final = "down"
OFF: Final = "off"
CONSUL: Final = "consul"
DROPPED: Final = "dropped"
SILENT: Final = "silent"
GAP: Final = "gap"
DATACENTER: Final = "datacenter"
PEERS: Final = "peers"


class Caller(Record, frozen=True, kw_only=True, omit_defaults=False):
    """Lookups of one service that the agent `node` has seen from one client, in one way.

    - `datacenter` and `peer` say where the service is, and `node_datacenter` where the agent is.
    - `address` is the client's IP address, or empty for a process on `node`. `address_node` is the node with that address.
    - `via` is `dns`, `http`, `watch`, `query` or `upstream`. `detail` names the prepared query, or the service whose proxy asks.
    - `accessor_id` and `token_description` are empty unless the reader has `acl:read`.
    - `count` has all lookups since `first`, even if the answer's period is shorter.
    - `open` is true for a watch or stream that is open now.
    """

    service: str = ""
    datacenter: str = ""
    peer: str = ""
    node: str = ""
    node_datacenter: str = ""
    address: str = ""
    address_node: str = ""
    via: str = ""
    tag: str = ""
    detail: str = ""
    accessor_id: str = ""
    token_description: str = ""
    count: int = 0
    first: str = ""
    last: str = ""
    open: bool = False


class Lack(Record, frozen=True, kw_only=True):
    """Source of lookups about which an answer knows too little between the times `From` and `To`.

    `node` is empty if the token may not read it, and for the last two of these values of `reason`:

    - `down`: the agent has failed, or has left without a final report.
    - `off`: the agent has the feature disabled.
    - `consul`: the agent is Consul's.
    - `dropped`: the agent had to drop entries.
    - `silent`: the agent counts, but its reports do not arrive, for example because its token does not have `node:write`.
    - `gap`: the agent gap in recording, or has lost counts in a crash.
    - `datacenter`: that datacenter does not answer, has the feature disabled, or rejects the token.
    - `peers`: the service is exported to cluster peers, whose lookups this cluster does not see.
    """

    node: str = always(str)
    datacenter: str = always(str)
    reason: str = always(str)
    start: str = always(str, name="From")
    end: str = always(str, name="To")


class Answer(Record, frozen=True, kw_only=True):
    """Callers, or the services without one, between the times `From` and `To`. That period may be shorter than the requested one.

    - `unknown`: services without recorded lookups that a lacking source may have used. They are not in `unused`.
    - `time`: when the answer was computed. Until `To`, every agent that is not lacking has reported its lookups.
    - `complete`: nothing is lacking, hidden or cut off, and the period begins as early as requested.
    - `hidden`: the token may not read some of the callers or services.
    - `truncated`: there are more callers than fit into one answer. Those with the latest lookups are shown.
    """

    callers: list[Caller] = always(new_list)
    unused: list[str] = always(new_list)
    unknown: list[str] = always(new_list)
    start: str = always(str, name="From")
    end: str = always(str, name="To")
    lacking: list[Lack] = always(new_list)
    complete: bool = always(bool)
    hidden: bool = always(bool)
    truncated: bool = always(bool)
    time: str = ""


class ReadRequest(Request, frozen=True, kw_only=True):
    """Question about callers. At most one of `service`, `node`, `unused` and `missing` is set. With none, it asks for all."""

    service: str = ""
    node: str = ""
    unused: bool = False
    missing: bool = False
    seconds: int = 0
    """Length of the period, which ends now. 0 stands for all that is recorded."""
    forwarded: bool = False
    """Whether another server has forwarded the request, so that the receiver must not forward it again."""
    origin: str = ""
    """Datacenter that asks for the lookups of its own services. The receiver then asks no further datacenter."""
    peer: str | None = None
    """Cluster peer that has `service`: empty for this datacenter, and None if the name does not say where the service is."""
    query: str = ""
    """Prepared query that leads to `service`. Its lookups are included even if they led to another service."""


class ReadReply(Record, frozen=True, kw_only=True):
    """Reply to a `ReadRequest`. `answer` is None if no server with the feature has replied.

    `unreachable` then has the servers that may have the feature. The other fields are for the datacenter `origin`: `used` has
    its services that were looked up, if it asked for the unused ones. `is_short` says that the period is shorter than requested.
    """

    answer: Answer | None = None
    unreachable: list[str] = always(new_list)
    used: list[str] = always(new_list)
    is_short: bool = False
    reported_until: str = ""
    """`To` of the HTTP response. `answer.end` is the current time, which the response shows as `Time`."""


class Report(Request, frozen=True, kw_only=True):
    """Report of an agent. `record` is the result of `record.encode`. Without one, the agent asks for the server's copy."""

    node: str = ""
    secret: str = ""
    """Random text of this run of the agent, whose digest is in its gossip tag. No server stores it."""
    record: bytes = b""
    forwarded: bool = False
    """Whether another server has forwarded the report, so that the receiver must not forward it again."""


class ReportReply(Record, frozen=True, kw_only=True):
    time: float = 0.0
    """The server's clock, in seconds since 1970."""
    is_stored: bool = False
    """False if the time of the record is too far from `time`."""
    record: bytes = b""
    """The server's copy, if the agent has asked for it and there is one."""


class ChangesRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for the records that have changed after the sequence number `after`, or for all if `store_id` is outdated.

    With a `min_query_index`, the server waits for changes.
    """

    store_id: str = ""
    after: int = 0


class Changes(QueryMeta, frozen=True, kw_only=True):
    """Encoded records, and the `store_id` and `after` of the next request."""

    records: list[bytes] = always(new_list)
    store_id: str = ""
    end: int = 0
    has_more: bool = False


CALLERS_REPORT: Final = Method("Callers.Report", Report, ReportReply)
CALLERS_CHANGES: Final = Method("Callers.Changes", ChangesRequest, Changes, servers_only=True)
CALLERS_READ: Final = Method("Callers.Read", ReadRequest, ReadReply, crosses_datacenters=True)

METHODS: Final = (CALLERS_READ, CALLERS_REPORT, CALLERS_CHANGES)
