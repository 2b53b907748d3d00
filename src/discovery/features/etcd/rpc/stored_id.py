"""Copy of the own member id on disk. A restarted server applies its log only when it has a leader, but reports its id before."""

import asyncio
from contextlib import suppress
from pathlib import Path

from discovery.storage.files import atomic_write, read_surviving_text


class StoredId:
    """File in the folder of the Raft log. `value` is `default` if the file is missing or damaged."""

    def __init__(self, directory: Path, default: int) -> None:
        self._file = directory / "etcd-member-id"
        self.value = default
        with suppress(OSError, ValueError):
            self.value = int(read_surviving_text(self._file), 16)

    async def save(self, member_id: int) -> None:
        """Write the id if it has changed. Raises `OSError`."""
        if member_id != self.value:
            await asyncio.to_thread(atomic_write, self._file, f"{member_id:x}\n".encode())
            self.value = member_id
