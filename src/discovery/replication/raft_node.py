"""Raft node of a server: its log, replica, snapshots and connections to the other servers, created in this order."""

import logging
import math
import random
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from discovery.base.identifiers import Address, ServerId
from discovery.model import commands
from discovery.model.feature import Schema
from discovery.raft.core import Options as RaftOptions
from discovery.raft.core import Raft
from discovery.raft.messages import EntryKind
from discovery.state.growth import Watermark
from discovery.state.store import StateStore
from discovery.storage.disk import SpaceReserve
from discovery.storage.errors import CorruptLog, MissingCount, StorageFailed, UnsupportedFormat
from discovery.storage.files import LOG_FILE, SNAPSHOTS, has_had_log
from discovery.storage.force_configuration import latest_configuration
from discovery.storage.log import LogStore
from discovery.storage.recovery import RecoveredState, recover
from discovery.storage.replacement import estimate_repair_bytes, finish_replacement, repair_alone, set_aside, trust_without_count
from discovery.storage.snapshots import SnapshotStore
from discovery.tasks import runtime
from discovery.telemetry import Metrics, fields
from discovery.transport.dialer import Dialer

from .disk_space import DiskSpace
from .log_conversion import convert_log
from .memory import MemoryMonitor
from .old_entries import needs_old_rules
from .peer_access import PeerAccess
from .peers_file import recover_from_peers_file
from .quorum_monitor import RECOVERY_ADVICE
from .raft_transport import RaftTransport
from .replica import Hooks, Replica
from .server_addresses import ServerAddresses
from .snapshot_sender import SnapshotSender
from .snapshots import SnapshotPolicy, Snapshots

_KNOWN_CAPABILITIES = "features"
"""Key in the log's metadata that lists the capabilities of the release that last opened the log."""


class Storage(NamedTuple):
    """Open log and snapshots of a server, and the state in its newest snapshot."""

    log_store: LogStore
    snapshot_files: SnapshotStore
    recovered: RecoveredState
    store: StateStore
    restore_seconds: float | None
    """Time that loading the snapshot took, or None without a snapshot."""


class RaftNode:
    """Replicates the state in `storage`. Call `start`; at the end call `stop`, then `close`.

    `address` is the address of this server for the other servers. `directory` contains the log and the snapshots.
    """

    def __init__(
        self,
        *,
        server_id: ServerId,
        address: Address,
        datacenter: str,
        directory: Path,
        options: RaftOptions,
        snapshot_policy: SnapshotPolicy,
        space_reserve: SpaceReserve,
        memory: MemoryMonitor,
        storage: Storage,
        hooks: Hooks,
        dialer: Dialer,
        hello_timeout: float,
        rng: random.Random,
        metrics: Metrics,
        log: logging.Logger,
    ) -> None:
        self.log_store, snapshot_files, recovered, store, restore_seconds = storage
        if restore_seconds is not None:
            metrics.raft_last_restore_ms.set(restore_seconds * 1000)
        raft = Raft(
            server_id=server_id,
            options=options,
            hard_state=recovered.hard_state,
            snapshot=recovered.snapshot,
            entries=recovered.entries,
            rng=random.Random(rng.random()),
            now=runtime.monotonic(),
        )
        self._contact_timeout = options.timings().lease_timeout
        self.addresses = ServerAddresses(
            server_id, address, datacenter, has_contact=self.has_contact, is_trusted=hooks.is_trusted
        )
        self.addresses.update_from_configuration(raft.configuration)
        self.peer_access = PeerAccess(raft, self.addresses, lambda: runtime.create_secret(16).hex(), hooks.is_removed)
        self._memory = memory
        self._space = DiskSpace(store.schema, directory, space_reserve, self.log_store.measure_growth, metrics, log)
        self.replica: Replica = Replica(
            raft=raft,
            log_store=self.log_store,
            space=self._space,
            memory=memory,
            store=store,
            hooks=hooks,
            address_of=self.addresses.find,
            send=lambda server_id, frame: self.transport.send(server_id, frame),
            send_snapshot=lambda header: self.snapshot_sender.start_transfer(header),
            install_snapshot=lambda meta: self.snapshots.start_install(meta),
            on_configuration_changed=lambda configuration: self.transport.on_configuration_changed(configuration),
            metrics=metrics,
            log=log,
        )
        self.snapshots = Snapshots(
            replica=self.replica, store=store, files=snapshot_files, policy=snapshot_policy, metrics=metrics, log=log
        )
        self.transport = RaftTransport(
            replica=self.replica,
            addresses=self.addresses,
            access=self.peer_access,
            receive_snapshot=self.snapshots.receive,
            datacenter=datacenter,
            dialer=dialer,
            hello_timeout=hello_timeout,
            rng=random.Random(rng.random()),
            metrics=metrics,
            log=log,
        )
        self.snapshot_sender = SnapshotSender(
            replica=self.replica,
            snapshots=self.snapshots,
            files=snapshot_files,
            peers=self.transport.peers,
            addresses=self.addresses,
            metrics=metrics,
            log=log,
        )

    def start(self) -> None:
        self._space.start()
        self._memory.on_measured.append(self._on_memory_measured)
        self.replica.start()
        self.transport.start()
        self.snapshots.start()

    def _on_memory_measured(self) -> None:
        self.replica.admission.update()
        self.replica.handover.report_memory()
        if self._memory.percent >= Watermark.FIRST:
            # The feed refers to deleted rows, which could otherwise keep the server above a watermark.
            self.replica.reader.try_read(lambda store: store.feed.limit_memory(self._memory.limit_bytes // 100))

    def has_contact(self, server_id: ServerId) -> bool:
        """Return whether a server has recently sent a Raft message to this server, whatever gossip says about it.

        "Recently" means within the timeout after which a leader without contact to a majority steps down.
        """
        return self.replica.seconds_since_contact(server_id) <= self._contact_timeout

    async def stop(self) -> None:
        """Stop taking part in the cluster. Waiting calls fail with `OutcomeUnknown`."""
        await self.snapshot_sender.stop()
        await self.snapshots.stop()
        await self._space.stop()
        if self._on_memory_measured in self._memory.on_measured:
            self._memory.on_measured.remove(self._on_memory_measured)
        self.replica.stop()

    async def close(self) -> None:
        """Close connections and files. Close the server's listener before."""
        await self.transport.close()
        await self.replica.close()


def open_storage(
    schema: Schema,
    directory: Path,
    server_id: ServerId,
    log: logging.Logger,
    *,
    is_temporary: bool = False,
    can_rebuild: bool = True,
    create_store: Callable[[Schema], StateStore] = StateStore,
) -> Storage:
    """Open the log and the snapshots, convert an old log, apply a `peers.json`, and load the newest snapshot.

    Call this in a thread: it takes seconds with much data. Raises `StorageError`, `InvalidPeersFile` and `OSError`.
    With `is_temporary`, writes to the log do not wait for the disk, and the caller must delete `directory` afterwards.

    Corrupt files are set aside. If they had something that the server needs, it starts without a log, and a leader rebuilds it.
    Without `can_rebuild`, raise `CorruptLog` in that case, and leave the files.
    """
    finish_replacement(directory)
    is_replaced = False
    while True:
        try:
            return _open_files(partial(create_store, schema), directory, server_id, log, is_temporary=is_temporary)
        except CorruptLog as error:
            if is_replaced:
                raise
            is_replaced = _handle_corruption(error, directory, server_id, log, can_rebuild=can_rebuild)


def _handle_corruption(
    error: CorruptLog, directory: Path, server_id: ServerId, log: logging.Logger, *, can_rebuild: bool
) -> bool:
    """Repair corrupt Raft files or set them aside, so that opening them can be tried again.

    Raises `StorageError` if neither works. Return whether the files were replaced.
    """
    try:
        if isinstance(error, MissingCount) and trust_without_count(directory, server_id, can_rebuild=can_rebuild):
            log.warning(
                "Raft log is used without its count of writes, its newest writes may be lost; check the data and the disk",
                extra=fields(error=str(error)),
            )
            return False
        if kept := repair_alone(directory, server_id):
            log.warning(
                "corrupt Raft files were replaced by their intact parts, no data is lost; check the disk",
                extra=fields(error=str(error), folder=kept),
            )
        elif can_rebuild:
            log.error(
                "corrupt Raft files were set aside, this server does not vote until a leader has rebuilt it; check the disk",
                extra=fields(error=str(error), folder=set_aside(directory, server_id), without_leader=RECOVERY_ADVICE),
            )
        else:
            raise error
    except (OSError, StorageFailed) as failure:
        megabytes = math.ceil(estimate_repair_bytes(directory) / (1 << 20))
        raise StorageFailed(
            f"{error}. The repair needs up to {megabytes} MiB of free space in {directory}, and has failed: {failure}. "
            "Free that space or repair the disk, and start again"
        ) from failure
    return True


def _open_files(
    create_store: Callable[[], StateStore], directory: Path, server_id: ServerId, log: logging.Logger, *, is_temporary: bool
) -> Storage:
    store = create_store()
    restore_seconds: float | None = None

    def restore(chunks: Iterable[bytes]) -> None:
        nonlocal restore_seconds
        started = runtime.monotonic()
        store.restore(chunks)
        restore_seconds = runtime.monotonic() - started

    log_store = LogStore(directory / LOG_FILE, is_temporary=is_temporary)
    try:
        owner = log_store.read_owner()
        if has_had_log(directory) and owner is None:
            log.warning(
                "Raft log is missing or empty although this server has run before; its data is lost unless other servers have it",
                extra=fields(file=log_store.path),
            )
        if owner != server_id:
            log_store.claim(server_id)
        snapshot_files = SnapshotStore(directory / SNAPSHOTS)
        recovered = recover(log_store, snapshot_files, restore)
        old_index = _check_commands(store.schema, log_store, recovered)
        # This adds checksums to a very old log, which must stay unchanged if it is rejected.
        log_store.claim(server_id)
        if old_index:
            applied = recovered.snapshot.index if recovered.snapshot else 0
            # Entries before the snapshot cannot be converted, so a follower must get the snapshot instead.
            log_store.compact(min(old_index, applied))
            convert_log(log_store, store, recovered.snapshot, old_index, log)
            store = create_store()
            recovered = recover(log_store, snapshot_files, restore)
        if recover_from_peers_file(directory, log_store, recovered, server_id=server_id, log=log):
            recovered = recover(log_store, snapshot_files, restore)
        if len(latest_configuration(recovered).servers) > 1:
            # This is done when the cluster grows, but a crash or a full disk can prevent it.
            log_store.copy_wal_to_database()
    except BaseException:
        log_store.close()
        raise
    return Storage(log_store, snapshot_files, recovered, store, restore_seconds)


def _check_commands(schema: Schema, log_store: LogStore, recovered: RecoveredState) -> int:
    """Return the index of the last entry from before release 0.5.0 that has not been converted, or 0.

    Raises `UnsupportedFormat` if an entry after the snapshot is too new.
    """
    previous = (log_store.get_meta(_KNOWN_CAPABILITIES) or b"").decode(errors="replace")
    known = schema.encode_capabilities()
    unknown = schema.find_unknown(previous.split())
    applied = recovered.snapshot.index if recovered.snapshot else 0
    old_index = 0
    for entry in log_store.iterate(log_store.base_index + 1):
        if entry.kind is not EntryKind.COMMAND:
            continue
        try:
            block = schema.decode_block(entry.data)
        except (ValueError, RecursionError) as error:
            if unknown and entry.index > applied and isinstance(error, commands.UnknownCommand):
                raise UnsupportedFormat(f"{log_store.path} needs one of the features {', '.join(unknown)}: {error}") from None
            # A leader may still replace this entry. Otherwise the replica reports the error when it applies the entry.
            continue
        if needs_old_rules(block):
            old_index = entry.index
    if previous != known:
        log_store.set_meta(_KNOWN_CAPABILITIES, known.encode())
    return old_index
