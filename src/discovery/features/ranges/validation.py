"""Warnings about the `ranges` configuration block."""

from collections.abc import Iterator

from discovery.config.decode import Settings
from discovery.config.options import Options


def find_warnings(options: Options, _settings: Settings) -> Iterator[str]:
    if not options.server:
        yield "ranges has no effect on a client agent. Move it to the server configuration."
