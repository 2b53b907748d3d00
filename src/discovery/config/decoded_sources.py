"""Decoding of several sources. It is apart from `load.py`, whose imports would delay `services register`."""

from collections.abc import Iterable

from .decode import Decoded, decode
from .sources.read import SourceText, parse
from .sources.tree import ConfigError


def decode_all(sources: Iterable[SourceText]) -> list[Decoded]:
    """Decode all sources. Raise one `ConfigError` that lists the errors of all of them."""
    found: list[Decoded] = []
    errors: list[str] = []
    for source in sources:
        try:
            found.append(decode(parse(source)))
        except ConfigError as error:
            errors.append(str(error))
    if errors:
        raise ConfigError("\n".join(errors))
    return found
