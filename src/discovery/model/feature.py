"""Declaration of an optional feature, and the schema that combines the core with all features.

A feature is a folder in `features/`. Its modules have the same names in every feature; a small feature has only some of them.

| module        | content                                                   | imported                                          |
|---------------|-----------------------------------------------------------|---------------------------------------------------|
| `__init__.py` | `FEATURE`, the declaration                                | by every agent                                    |
| `schema.py`   | records, log commands, RPC methods; pure                  | by every agent                                    |
| `state.py`    | `State`: tables, handlers of commands, snapshot rows; pure | by servers, with the first command, row or read  |
| `rpc.py`      | `install(server)`: endpoints with rules, leader tasks     | by servers, if enabled, or with the first request |
| `http.py`     | `ROUTES`, each with its access rule                       | with the first request below one of `paths`       |
| `agent.py`    | `run(agent)`, an asynchronous context manager             | if enabled                                        |
| `commands.py` | commands of the program                                   | when called                                       |
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from .capabilities import Capability
from .methods import Method


class Feature(NamedTuple):
    """Declaration of an optional feature."""

    package: str
    """Name of the feature's package: its `__name__`."""

    commands: tuple[type, ...] = ()
    """Log commands."""
    sections: Mapping[int, tuple[str, Any]] = {}
    """Name and row type of each snapshot section, by its number."""
    capabilities: tuple[Capability, ...] = ()

    methods: tuple[Method[Any, Any], ...] = ()
    """RPC methods."""

    paths: tuple[str, ...] = ()
    """Prefixes of the HTTP paths of its routes."""

    is_enabled: Callable[[Any], bool] | None = None
    """Tells from the agent's `Options` whether to run `agent.py`. It never affects the replicated state."""
    validate: Callable[[Any], None] | None = None
    """Checks the agent's `Options`. Raises `ConfigError`."""

    cli: Mapping[str, str] = {}
    """Synopsis of each command of the program, by name."""

    requires: tuple[str, ...] = ()
    """Names of the features that this one imports."""
    extra: str = ""
    """The extra of pip that installs its libraries."""

    @property
    def name(self) -> str:
        return self.package.rpartition(".")[2]


class Schema:
    """Commands, RPC methods and snapshot sections of the core and of `features`."""

    def __init__(self, features: Iterable[Feature]) -> None:
        self.features = tuple(features)
