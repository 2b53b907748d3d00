"""Service definitions in configuration files, for `services register` and `services deregister`."""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from discovery.config.load import read_services
from discovery.config.sources.read import FORMATS
from discovery.config.sources.tree import ConfigError

from .errors import CommandError


def read_definitions(name: str, warn: Callable[[str], object]) -> list[dict[str, Any]]:
    """Return the services of a file or a directory. Raises `CommandError`."""
    path = Path(name)
    if path.is_file() and path.suffix.removeprefix(".") not in FORMATS:
        print(f"skipping file {path}, extension must be .hcl or .json", file=sys.stderr)
    try:
        return read_services(path, warn)
    except ConfigError as error:
        raise CommandError(f"Error: {error}") from None
