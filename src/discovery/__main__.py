"""Entry point of the `discovery` binary, which combines the core with all features. No other core module imports them."""

import atexit
import gc
import sys
from collections.abc import Sequence
from functools import cache

lazy from discovery.cli.main import run_program
lazy from discovery.features import FEATURES
lazy from discovery.model.feature import Schema


@cache
def load_schema() -> Schema:
    """Return the schema, which combines the declarations of the core and of all features."""
    return Schema(FEATURES)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a command and return the exit code. By default, `arguments` are those of the process.

    If the binary was started under the name `etcd`, it runs the command `etcd`.
    """
    if sys.platform == "win32":
        print("discovery does not run on Windows; use WSL 2 or a Linux container instead.", file=sys.stderr)
        return 1
    if arguments is None:
        arguments = ["etcd", *sys.argv[1:]] if sys.argv[0].rpartition("/")[2] == "etcd" else sys.argv[1:]
        # Collections during the imports and at the exit find almost nothing. An agent sets its own thresholds later.
        gc.set_threshold(200_000)
        atexit.register(gc.freeze)
    return run_program(load_schema, arguments)


if __name__ == "__main__":
    raise SystemExit(main())
