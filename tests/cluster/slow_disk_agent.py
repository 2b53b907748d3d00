"""Agent process whose writes wait while the file in the first argument exists. In virtual time, use `virtual_disks`."""

import runpy
import sys
import time
from pathlib import Path

from discovery.storage.disk import Disk, use_disk


class StalledDisk(Disk):
    def __init__(self, marker: Path) -> None:
        self._marker = marker

    def admit_write(self, path: Path, size: int) -> None:
        # Other files are written on the event loop.
        while "raft" in path.parts and self._marker.exists():
            time.sleep(0.01)


if __name__ == "__main__":
    with use_disk(StalledDisk(Path(sys.argv.pop(1)))):
        runpy.run_module("discovery", run_name="__main__")
