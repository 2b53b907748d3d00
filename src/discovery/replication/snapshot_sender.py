"""Sends snapshots to followers that need entries which the leader's log no longer has."""

import asyncio
import logging
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from discovery.base.identifiers import ServerId
from discovery.raft.messages import InstallSnapshot
from discovery.storage.errors import CorruptSnapshot
from discovery.storage.snapshots import SnapshotStore
from discovery.tasks import BackgroundTasks, runtime
from discovery.telemetry import Metrics, fields
from discovery.transport.raft.peers import RaftPeers
from discovery.transport.raft.snapshots import SnapshotRefused

from .replica import Replica
from .server_addresses import ServerAddresses
from .snapshots import Snapshots

SEND_TIMEOUT: Final = 300.0
"""Seconds for each step of the transfer. The last step includes the installation."""


class SnapshotSender:
    """Sends a snapshot whenever the replica requests it, and reports the result to the replica."""

    def __init__(
        self,
        *,
        replica: Replica,
        snapshots: Snapshots,
        files: SnapshotStore,
        peers: RaftPeers,
        addresses: ServerAddresses,
        metrics: Metrics,
        log: logging.Logger,
    ) -> None:
        self._replica = replica
        self._snapshots = snapshots
        self._files = files
        self._peers = peers
        self._addresses = addresses
        self._metrics = metrics
        self._log = log
        self._tasks = BackgroundTasks()
        self.percent_sent: dict[ServerId, int] = {}
        """Progress of the running transfers, by receiver."""

    async def stop(self) -> None:
        await self._tasks.cancel_all()

    def start_transfer(self, header: InstallSnapshot) -> None:
        self._tasks.spawn(self._send(header))

    async def _send(self, header: InstallSnapshot) -> None:
        target = header.target
        index = header.meta.index
        started = runtime.monotonic()
        try:
            chunks = self._track_progress(header, self._files.read_chunks(header.meta))
            meta = msgspec.msgpack.encode(header)
            await self._peers.send_snapshot(self._addresses.find(target), meta, chunks, timeout=SEND_TIMEOUT)
        except (FileNotFoundError, CorruptSnapshot) as error:
            self._log.error("snapshot is missing or corrupt, taking a new one", extra=fields(index=index, error=error))
            await self._snapshots.take()
            self._replica.report_snapshot_sent(target, False)
        except (OSError, SnapshotRefused) as error:
            reason = str(error) or type(error).__name__
            self._log.warning("failed to send snapshot, will retry", extra=fields(server=target, index=index, error=reason))
            if isinstance(error, SnapshotRefused):
                # The reason, such as a full disk, seldom ends before the next heartbeat, and both servers log each attempt.
                await asyncio.sleep(self._replica.timings.election_timeout)
            self._replica.report_snapshot_sent(target, False)
        else:
            self._metrics.raft_replication_install_snapshot.observe(runtime.monotonic() - started)
            self._log.info("snapshot sent", extra=fields(server=target, index=index))
            self._replica.report_snapshot_sent(target, True)
        finally:
            self.percent_sent.pop(target, None)

    def _track_progress(self, header: InstallSnapshot, chunks: Iterable[bytes]) -> Iterator[bytes]:
        sent = 0
        for chunk in chunks:
            sent += len(chunk)
            self.percent_sent[header.target] = 100 * sent // header.meta.size
            yield chunk
