"""The program `discovery`: the core with all features. No other module of the core imports them."""

from collections.abc import Sequence
from functools import cache
from typing import TYPE_CHECKING

from discovery.cli.main import run_program

if TYPE_CHECKING:
    from discovery.model.feature import Schema


@cache
def load_schema() -> "Schema":
    """Return the schema with all features. Commands such as `kv get` never need it, so the imports are here."""
    from discovery.features import FEATURES
    from discovery.model.feature import Schema

    return Schema(FEATURES)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a command and return the exit code. By default, `arguments` are those of the process."""
    return run_program(load_schema, arguments)


if __name__ == "__main__":
    raise SystemExit(main())
