"""What a feature adds to the tests that cover the whole program. Each file and each name is optional.

| in `tests/features/NAME/`  | content                                  | test                                  |
|----------------------------|------------------------------------------|---------------------------------------|
| `routes.txt`               | its HTTP routes with their rules         | `tests/unit/http/test_access.py`           |
| `rules.txt`                | its RPC methods with their rules         | `tests/unit/server/access/test_methods.py` |
| `cases.py`: `ACCESS_CASES` | a `Case` for each method that checks     | the same                              |
| `cases.py`: `FILTERS`      | a `Filter` for each method that filters  | `tests/unit/server/access/test_filters.py` |
| `cases.py`: `WHOLE_FILTERS`| instead, those that filter by no name    | `tests/unit/server/access/test_filters.py` |
| `cases.py`: `COMMAND_TAGS` | name and tag of each log command         | `tests/unit/model/test_commands.py`        |
| `cases.py`: `FIXED_LOGS`   | a `FixedLog` with its log commands       | `tests/unit/state/test_fixed_log.py`       |

These tests fail if a route, a method or a command is missing.
"""

from importlib import import_module
from pathlib import Path
from typing import Any, Final

import msgspec

from discovery.features import FEATURES
from discovery.model.commands import Command
from discovery.model.rpc.methods import Method

_DIRECTORIES: Final = [Path(__file__).with_name(feature.name) for feature in FEATURES]

CLUSTER_ID: Final = "11111111-2222-3333-4444-555555555555"
INSTANCE: Final = ("node:read:n1", "service:read:web")
"""Permissions to see the service instance that exists for each `Case`."""


class Case(msgspec.Struct, frozen=True):
    """Request that needs `permissions`. Without them, it is rejected or, with `field`, this field of the reply is empty.

    `{session}` and similar texts in the request stand for the ids of the objects that the test creates.
    """

    method: Method[Any, Any]
    request: Any
    permissions: tuple[str, ...] = ()
    field: str = ""


class Filter(msgspec.Struct, frozen=True):
    """Request whose reply depends on read access to `resources`.

    `reveals`: resources whose names the reply contains without read access. `is_reported`: it says that something is missing.
    """

    method: Method[Any, Any]
    request: Any
    resources: tuple[str, ...]
    reveals: tuple[str, ...] = ()
    is_reported: bool = True


class FixedLog(msgspec.Struct, frozen=True):
    """Blocks for an empty store, with the digests of their encoding and of the snapshots after each of them."""

    name: str
    blocks: list[list[Command]]
    blocks_digest: str
    snapshots_digest: str


def collect_cases(name: str) -> list[Any]:
    """Return the items of the sequence `name` in the `cases.py` of all features."""
    modules = (
        import_module(f"{__package__}.{directory.name}.cases") for directory in _DIRECTORIES if (directory / "cases.py").exists()
    )
    return [case for module in modules for case in getattr(module, name, ())]


def collect_lines(core: Path) -> list[str]:
    """Return the lines of a file of the core, and of the files with the same name of all features, sorted."""
    files = (core, *(directory / core.name for directory in _DIRECTORIES if (directory / core.name).exists()))
    return sorted(line for file in files for line in file.read_text().splitlines())
