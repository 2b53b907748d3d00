"""Reload of the configuration when its files change (`auto_reload_config`).

The files are polled, which also notices replaced symbolic links (Kubernetes) and changes on network file systems.

Source: Consul documentation (reloadable configuration).
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from discovery.config.load import LoadedConfig, Sources, find_changed_keys
from discovery.config.options import Options
from discovery.config.read import FileVersions, read_config_versions
from discovery.config.tree import ConfigError
from discovery.model.errors import RequestFailed

_log = logging.getLogger(__name__)

_POLL_SECONDS: Final = 0.5
_VERIFICATION_KEYS: Final = ("verify_incoming", "verify_outgoing", "verify_server_hostname", "ca_file", "ca_path")


async def reload_on_changes(sources: Sources, current: Callable[[], LoadedConfig], reload: Callable[[], Awaitable[None]]) -> None:
    """Call `reload` whenever the files differ from the `current` configuration. Return when that disables the option.

    For invalid files, `reload` logs the error and raises `RequestFailed`. It is called again after their next change.
    """
    previous = current().file_versions
    refused: FileVersions | None = None
    while current().options.auto_reload_config:
        found = await asyncio.to_thread(read_config_versions, sources.paths, sources.format)
        # Files may be written in several steps, so wait until no file changes any more.
        if found == previous and found not in (current().file_versions, refused):
            _log.info("configuration files changed, reloading")
            try:
                await reload()
                refused = None
            except RequestFailed:
                refused = found
        previous = found
        await asyncio.sleep(_POLL_SECONDS)


def require_same_verification(old: Options, new: Options) -> None:
    """Raise `ConfigError` if the options verify TLS peers differently. A file that is removed by mistake must not open a port."""
    keys = (*find_changed_keys(old.tls, new.tls, "tls."), *find_changed_keys(old.etcd, new.etcd, "etcd."))
    if changed := [key for key in keys if key.endswith(_VERIFICATION_KEYS)]:
        raise ConfigError(f'auto_reload_config does not change {", ".join(changed)}. Run "discovery reload" if this is intended')
