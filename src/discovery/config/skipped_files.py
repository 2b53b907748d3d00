"""Configuration files that are skipped by mistake, such as `acl.conf`.

A configuration directory also holds certificates, notes and old copies, so a skipped file is not an error in itself. It counts as
misnamed only if it has valid syntax, and its name does not say that it was disabled on purpose.
"""

import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from .decode import Settings, decode
from .options import LAN_KEYRING, Options
from .sources.read import HCL, SourceText, list_skipped_files, parse, read_text
from .sources.tree import ConfigError

_DISABLED: Final = re.compile(
    r"""\.(hcl|json|conf|cfg)[^a-z\d\s] | [~\#]$
    | [._-](bac?k(up)?|bkp|old|orig|prev|saved?|off|disabled?|unused
            |example|sample|dist|te?mpl(ate)?|tpl|j2|te?mp|new)[._-]?\d*$""",
    re.IGNORECASE | re.VERBOSE,
)
"""Names with a suffix after the extension, such as `acl.hcl.1`, or with a usual suffix of a copy instead of it."""
_MAX_BYTES: Final = 1 << 20
"""Size above which a skipped file is not read, because it may be a backup."""
_VERIFICATIONS: Final = ("verify_incoming", "verify_outgoing", "verify_server_hostname")


def read_misnamed_files(paths: tuple[Path, ...], chosen_format: str = "") -> Iterator[tuple[Path, Settings]]:
    """Yield each misnamed file in the directories of `paths`, with its settings."""
    for path in list_skipped_files(paths, chosen_format):
        try:
            # Reading a named pipe would block.
            if _DISABLED.search(path.name) or not path.is_file() or path.stat().st_size > _MAX_BYTES:
                continue
            # A mistake in another part of the file must not hide its protection.
            settings = decode(parse(SourceText(str(path), HCL, read_text(path))), skips_mistakes=True).settings
        except ConfigError, OSError:
            # It is not a configuration file, or not one for this user.
            continue
        yield path, settings


def refuse_skipped_protection(
    paths: tuple[Path, ...], chosen_format: str, options: Options, add_settings: Callable[[Settings], Options]
) -> None:
    """Raise `ConfigError` if a misnamed file enables ACLs, TLS or encryption that `options` leave disabled.

    `add_settings` returns the options that the agent would have with further settings.
    """
    for path, settings in read_misnamed_files(paths, chosen_format):
        if missing := sorted({*_list_protections(add_settings(settings))} - {*_list_protections(options)}):
            raise ConfigError(
                f"file {path} is skipped because of its extension, so the agent would run without its {', '.join(missing)}. "
                f"Rename it to end in .hcl or .json, or to {path.name}.bak if it is not meant to apply"
            )


def _list_protections(options: Options) -> Iterator[str]:
    """Yield the keys of the protections that are in force."""
    if options.acl.enabled:
        yield "acl.enabled"
    if options.acl.default_policy == "deny":
        yield "acl.default_policy"
    # After the first start, the stored keyring replaces the configured key.
    if options.encrypt or (options.data_dir and os.path.exists(Path(options.data_dir) / LAN_KEYRING)):
        yield "encrypt"
        yield from (key for key in ("encrypt_verify_incoming", "encrypt_verify_outgoing") if getattr(options, key))
    for name in ("internal_rpc", "https", "grpc", "sql"):
        interface = getattr(options.tls, name)
        if name == "internal_rpc" or _has_tls_port(options, name):
            yield from (f"tls.{name}.{key}" for key in _VERIFICATIONS if getattr(interface, key, False))
            if interface.cert_file or options.auto_encrypt.tls:
                yield f"tls.{name}.cert_file"


def _has_tls_port(options: Options, interface: str) -> bool:
    ports = options.ports
    return {"https": ports.https, "grpc": max(ports.grpc, ports.grpc_tls), "sql": ports.sql}[interface] > 0
