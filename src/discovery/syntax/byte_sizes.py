"""Sizes with a unit, such as `512MiB`."""

import re
from typing import Final

_UNITS: Final = {"B": 1, "kB": 10**3, "MB": 10**6, "GB": 10**9, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30}
_BYTES_BY_UNIT: Final = {unit.lower(): size for unit, size in _UNITS.items()}
_SIZE: Final = re.compile(r"(\d{1,9}(?:\.\d{1,9})?) ?([a-z]+)", re.ASCII)


def parse_size(text: str) -> int:
    """Return a size in bytes. Raises `ValueError`."""
    match = _SIZE.fullmatch(text.lower())
    if match is None or match[2] not in _BYTES_BY_UNIT:
        raise ValueError(f'expected a number and one of the units {", ".join(_UNITS)}, such as "1GiB"')
    return int(float(match[1]) * _BYTES_BY_UNIT[match[2]])


def format_size(size: int) -> str:
    """Return a number of bytes for people, rounded, in a form that `parse_size` accepts."""
    unit = next((unit for unit in ("GiB", "MiB", "KiB") if size >= _UNITS[unit]), "B")
    return f"{size / _UNITS[unit]:.1f}".removesuffix(".0") + unit
