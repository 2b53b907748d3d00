"""Agent process whose writes of the log and of snapshots wait while the file in the first argument exists."""

import runpy
import sys
import threading
import time
from pathlib import Path

from discovery.storage.disk import Disk, use_disk
from discovery.storage.files import SNAPSHOTS


class StalledDisk(Disk):
    def __init__(self, marker: Path) -> None:
        self._marker = marker

    def admit_write(self, path: Path, size: int) -> None:
        # The agent must be able to start, and other files are written on the event loop.
        is_replicated = threading.current_thread().name == "raft-log" or SNAPSHOTS in path.parts
        while is_replicated and self._marker.exists():
            time.sleep(0.01)


if __name__ == "__main__":
    with use_disk(StalledDisk(Path(sys.argv.pop(1)))):
        runpy.run_module("discovery", run_name="__main__")
