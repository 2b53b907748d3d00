"""File with the last known DNS answers, so that they survive a restart during an outage.

It holds only the fields from which DNS records are built, because check output, service metadata and proxy configuration can
contain secrets. The format is a CRC-32, then MessagePack.
"""

import asyncio
import hashlib
import logging
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from discovery.model.records import MAINTENANCE, OVERALL_CHECK, CheckServiceNode, HealthCheck, NodeService, shows_maintenance
from discovery.model.rpc.requests import (
    IndexedCheckServiceNodes,
    IndexedNodeServices,
    NodeServices,
    PreparedQueryExecuteResponse,
    QueryOptions,
)
from discovery.model.selection.instances import PANIC_KEY, ZONE_KEY, find_locality, prefers_zone
from discovery.storage.pending_files import PendingFiles
from discovery.tasks import DATA_THREADS, cancel_task, start_task
from discovery.telemetry import fields

from .cluster_tracker import KnownCluster
from .record import narrow_to_tag

_log = logging.getLogger(__name__)

FILE_NAME: Final = "dns-answers"
MAX_BYTES: Final = 16 * 1024 * 1024
_MAX_HEADER_BYTES: Final = 1024
_CHECKSUM_BYTES: Final = 4
_MIN_PAUSE_SECONDS: Final = 1.0
_BYTES_PER_SECOND: Final = 100_000
"""Maximum average write rate. A larger file is written less often."""
StoredReply = IndexedCheckServiceNodes | IndexedNodeServices | PreparedQueryExecuteResponse
_REPLY_TYPES: Final[tuple[type[StoredReply], ...]] = (IndexedCheckServiceNodes, IndexedNodeServices, PreparedQueryExecuteResponse)
"""Types of stored replies. The file refers to them by position."""
_encoder: Final = msgspec.msgpack.Encoder(enc_hook=int)


class Answer[Reply](msgspec.Struct, frozen=True):
    """A record of DNS, with the Unix time at which it was read. `key` is from `name_lookup`.

    0.7.0 wrote and reads only the fields up to `inherited`, which names the inherited instances within `reply`.
    """

    key: bytes
    reply: Reply
    read_at: float
    cluster_hash: str
    inherited: frozenset[tuple[str, str]]
    read: bytes = b""
    service: bytes = b""
    """`Key.read` of the whole service, if its replies update this record."""
    tag: str = ""


def name_lookup(method: str, request: QueryOptions) -> bytes:
    """Return the hash by which 0.7.0 finds an answer. It contains the token."""
    return hashlib.sha256(method.encode() + _encoder.encode(replace(request, allow_stale=True, max_stale_duration=0))).digest()


_Row = tuple[int, Answer[Any], msgspec.Raw]


class Grant(msgspec.Struct, frozen=True):
    """Hashes of the permissions with which the answers were read, and of the cluster that granted them."""

    sharing_key: str = ""
    rules_key: str = ""
    cluster_hash: str = ""
    reads_all: bool | None = None
    """Whether these permissions cover all instances. 0.7.0 did not save this."""


class Contents(msgspec.Struct, frozen=True):
    """Contents of the file. The most recently used answer comes first."""

    cluster: KnownCluster
    grant: Grant
    answers: list[Answer[StoredReply]]


class AnswerFile:
    """Reader and background writer of the file in `data_dir`. `capture` returns the contents to write."""

    def __init__(self, data_dir: Path, capture: Callable[[], Contents]) -> None:
        self._path = data_dir / FILE_NAME
        self._capture = capture
        self._files = PendingFiles("the last known DNS answers")
        self._is_outdated = False
        self._writer: asyncio.Task[None] | None = None

    async def load(self) -> Contents | None:
        """Return the contents, or None if the file is missing or corrupt."""
        try:
            contents = await DATA_THREADS.run(_read, self._path)
        except FileNotFoundError:
            return None
        except (OSError, ValueError, IndexError, msgspec.DecodeError) as error:
            _log.warning(
                "file with the last known DNS answers is unreadable, ignored", extra=fields(path=self._path, error=error)
            )
            contents = None
        self._files.add_existing([self._path])
        return contents

    def save_soon(self) -> None:
        self._is_outdated = True
        if self._writer is None or self._writer.done():
            self._writer = start_task(self._write_changes())

    def save_now(self) -> None:
        """Start a write without the usual pause, so that a crash does not bring back revoked answers."""
        cancel_task(self._writer)
        self._writer = None
        self.save_soon()

    async def close(self) -> None:
        cancel_task(self._writer)
        await self._write()
        await self._files.close()

    async def _write_changes(self) -> None:
        while self._is_outdated:
            self._is_outdated = False
            size = await self._write()
            await asyncio.sleep(_MIN_PAUSE_SECONDS + size / _BYTES_PER_SECOND)

    async def _write(self) -> int:
        contents = self._capture()
        if not contents.answers:
            self._files.remove(self._path)
            return 0
        data = await asyncio.to_thread(_encode, contents)
        self._files.write(self._path, data)
        return len(data)


def _encode(contents: Contents) -> bytes:
    """Encode the answers that fit into `MAX_BYTES`. Each takes a separate call, because the encoder holds the GIL."""
    encoder = msgspec.msgpack.Encoder()
    rows = []
    free_bytes = MAX_BYTES - _MAX_HEADER_BYTES
    for answer in contents.answers:
        kind = next(position for position, each in enumerate(_REPLY_TYPES) if isinstance(answer.reply, each))
        row = encoder.encode((kind, replace(answer, reply=None), _strip_reply(narrow_to_tag(answer.reply, answer.tag))))
        if len(row) <= free_bytes:
            free_bytes -= len(row)
            rows.append(msgspec.Raw(row))
    body = encoder.encode((contents.cluster, contents.grant, rows))
    return zlib.crc32(body).to_bytes(_CHECKSUM_BYTES) + body


def _read(path: Path) -> Contents:
    with path.open("rb") as file:
        checksum = int.from_bytes(file.read(_CHECKSUM_BYTES))
        body = file.read(MAX_BYTES)
    if zlib.crc32(body) != checksum:
        raise ValueError("the checksum does not match")
    cluster, grant, rows = msgspec.msgpack.decode(body, type=tuple[KnownCluster, Grant, list[_Row]])
    answers = [replace(row, reply=msgspec.msgpack.decode(reply, type=_REPLY_TYPES[kind])) for kind, row, reply in rows]
    return Contents(cluster, grant, answers)


def _strip_reply(reply: StoredReply) -> StoredReply:
    if isinstance(reply, IndexedNodeServices):
        return replace(reply, node_services=NodeServices(node=reply.node_services.node) if reply.node_services else None)
    return replace(reply, nodes=[_strip_instance(each) for each in reply.nodes or ()])


def _strip_instance(instance: CheckServiceNode) -> CheckServiceNode:
    service = instance.service
    stripped = NodeService(
        id=service.id,
        service=service.service,
        tags=service.tags,
        address=service.address,
        tagged_addresses=service.tagged_addresses,
        meta={key: value for key, value in (service.meta or {}).items() if key in (PANIC_KEY, ZONE_KEY)},
        locality=service.locality,
        port=service.port,
        ports=service.ports,
        weights=service.weights,
    )
    # The zone in the node's metadata must stay with the node, because an agent replaces its own services with their definitions.
    locality = find_locality(replace(instance, service=NodeService())) if prefers_zone(instance) else None
    node = replace(instance.node, meta=None, locality=locality)
    return CheckServiceNode(node, stripped, list(map(_strip_check, instance.checks)), instance.exclusive)


def _strip_check(check: HealthCheck) -> HealthCheck:
    stripped = HealthCheck(check_id=check.check_id, status=check.status, service_id=check.service_id)
    # For an instance of a cluster peer, only the name and the notes show maintenance.
    return replace(stripped, name=OVERALL_CHECK, notes=MAINTENANCE) if shows_maintenance(check) else stripped
