"""Messages on the channel between a server and one of its range processes."""

import msgspec

from discovery.base.identifiers import Address
from discovery.features.ranges.schema.control import ReplicaReport
from discovery.replication.memory import MemoryUse
from discovery.server.access.port import Restriction
from discovery.server.options import GroupOptions
from discovery.telemetry.instruments import Window
from discovery.transport.tls import PortableTls

from ..schema import RangeTable


class Certificates(msgspec.Struct, frozen=True):
    """TLS settings of the server port. See `transport.tls.Tls`."""

    tls: PortableTls
    trusted: str


class Settings(GroupOptions, frozen=True, kw_only=True, tag=True):
    """First message to a range process. Times are in seconds.

    When it is sent again, only `snapshots`, `limits`, `certificates`, `restriction` and `cluster_id` can change.
    """

    bind_address: str
    """Source address of outgoing connections, or empty."""
    directory: str
    hold_time: float
    certificates: Certificates
    key_readers: tuple[str, ...] = ()
    """Packages of the features that have `key_reads`."""
    restriction: Restriction | None
    cluster_id: str
    """Result of `Protections.get_presented_id`."""


class Assignment(msgspec.Struct, frozen=True, tag=True):
    """The range table, all server addresses by node ID, and the ids of the replicas that the process must run."""

    table: RangeTable
    servers: dict[str, Address]
    replicas: frozenset[int]


class Ready(msgspec.Struct, frozen=True, tag=True):
    """Notice that the process accepts connections."""


class MemoryReport(msgspec.Struct, frozen=True, tag=True):
    """Memory use of a range process. The server replies with the combined use of itself and its other processes."""

    use: MemoryUse


class ReportsWanted(msgspec.Struct, frozen=True, tag=True):
    pass


class Reports(msgspec.Struct, frozen=True, tag=True):
    """Reply to `ReportsWanted`. `in_use` has the ids of all replicas whose files may be open."""

    replicas: list[ReplicaReport]
    in_use: frozenset[int]
    has_views: bool
    """Whether a backup still needs the process."""


class Measurement(msgspec.Struct, frozen=True, tag=True):
    """New observations of one replica's metric `name`. `values` holds the most recent samples."""

    name: str
    window: Window
    values: list[float]


class Call(msgspec.Struct, frozen=True, tag=True):
    """RPC call that the server executes for the process."""

    number: int
    method: str
    request: bytes


class Cancel(msgspec.Struct, frozen=True, tag=True):
    number: int


class Outcome(msgspec.Struct, frozen=True, tag=True):
    """Reply to a `Call`. On failure, `error` is the result of `calls.encode_error`, and `kind` names the `ErrorKind`."""

    number: int
    reply: bytes = b""
    error: str = ""
    kind: str = ""


ToProcess = Settings | Assignment | ReportsWanted | Outcome | MemoryReport
ToServer = Ready | Reports | Measurement | Call | Cancel | MemoryReport
