"""etcd's `force-new-cluster`: the survivor of a quorum loss continues as the only member.

etcd repeats this at each start with the flag, and so drops the members that were added since. Here a file in the data directory
records that the flag has been seen, also at a start without data. A start without the flag deletes the file.

The start changes only the Raft configuration, like `operator recover`. Until the server has recorded in its log that the other
members are removed, the file lists them.
"""

import logging
from pathlib import Path
from typing import Final

import msgspec

from discovery.raft.messages import Server
from discovery.replication.quorum_recovery import RAFT_DIRECTORY, apply_plan, plan_recovery, read_survivor
from discovery.storage.files import LOG_FILE, atomic_write, fsync_dir
from discovery.tasks import runtime
from discovery.telemetry import fields

_log = logging.getLogger("discovery.daemon")

_FILE: Final = "force-new-cluster"


class ForcedCluster:
    """Record in `data_dir`. All methods raise `OSError`."""

    def __init__(self, data_dir: str) -> None:
        self._data_dir = Path(data_dir)
        self._file = self._data_dir / _FILE

    def read_dropped(self) -> list[Server] | None:
        """Return the servers whose removal is still to be recorded, or None if nothing is left to do."""
        try:
            return msgspec.json.decode(self._file.read_bytes(), type=list[Server])
        except FileNotFoundError, msgspec.DecodeError:
            return None

    def finish(self) -> None:
        atomic_write(self._file, b"")

    def reset(self) -> None:
        """Let the flag take effect at the next start that has it."""
        if self._file.exists() and self.read_dropped() is None:
            self._file.unlink()
            fsync_dir(self._data_dir)

    def apply(self) -> bool:
        """Make this server the only voter, unless the flag was seen before. Return whether it is. Raises `RecoveryRefused`."""
        dropped = self.read_dropped()
        if self._file.exists() and dropped is None:
            _log.warning(
                "force-new-cluster has no effect, because the previous start had it too; remove it. "
                "To drop the other members again, which may lose writes, delete the file and restart",
                extra=fields(file=self._file),
            )
            return False
        if not any((self._data_dir / RAFT_DIRECTORY).glob(f"{LOG_FILE}*")):
            self.finish()
            return False
        survivor = read_survivor(self._data_dir)
        others = [server for server in survivor.configuration.servers if server.id != survivor.id]
        is_alone = survivor.can_vote and survivor.configuration.voters() == {survivor.id}
        # Like etcd, continue even if the others run: under a supervisor, they do so without their data.
        plan = None if is_alone else plan_recovery([survivor], is_reachable=lambda _server: False)
        atomic_write(self._file, msgspec.json.encode(list(dict.fromkeys([*(dropped or ()), *others]))))
        if plan is not None:
            _log.warning(
                "force-new-cluster: this member continues alone, writes that only the others have stored are lost",
                extra=fields(dropped=",".join(server.address for server in others), copy=apply_plan(plan, runtime.now())),
            )
        return True
