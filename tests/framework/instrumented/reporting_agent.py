"""Agent that prints each module that it imports, with the thread: `imported MODULE THREAD`."""

import os
import sys
import threading


class ImportReporter:
    def find_spec(self, name: str, path: object, target: object = None) -> None:
        os.write(sys.stderr.fileno(), f"imported {name} {threading.current_thread().name}\n".encode())


if __name__ == "__main__":
    sys.meta_path.insert(0, ImportReporter())
    from discovery.__main__ import main

    sys.exit(main())
