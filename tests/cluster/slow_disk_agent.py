"""Agent whose writes of the log and of received snapshots wait while the file in the first argument exists."""

import runpy
import sys
import time
from pathlib import Path
from typing import Any

from discovery.storage.log import LogStore
from discovery.storage.snapshots import Receiver


def delay(owner: type, name: str, marker: Path) -> None:
    original = getattr(owner, name)

    def delayed(*arguments: Any) -> Any:
        while marker.exists():
            time.sleep(0.01)
        return original(*arguments)

    setattr(owner, name, delayed)


if __name__ == "__main__":
    path = Path(sys.argv.pop(1))
    delay(LogStore, "append", path)
    delay(Receiver, "write", path)
    runpy.run_module("discovery", run_name="__main__")
