"""Checks of the configuration of the SQL port."""

from collections.abc import Iterator
from ipaddress import ip_address
from typing import Final

from discovery.config.decode import Settings
from discovery.config.error_collector import ErrorCollector
from discovery.config.options import Options
from discovery.syntax.byte_sizes import parse_size

_MIN_MEMORY: Final = "256MiB"
"""The libraries alone need about half of this."""


def validate(options: Options, errors: ErrorCollector) -> None:
    limits = options.sql
    _validate_memory(limits.max_memory, errors)
    if options.ports.sql <= 0:
        return
    if not (options.has_open_http() or options.acl.is_denying_by_default() or options.tls.sql.verify_incoming):
        text = "unlike the HTTP API, the SQL port would let every client read the catalog and change keys"
        errors.add(f"{text}: set tls.sql.verify_incoming, or enforce ACLs that deny by default", "ports.sql")
    if options.tls.sql.cert_file or options.auto_encrypt.tls:
        return
    remedy = "set tls.sql.cert_file and tls.sql.key_file"
    if options.tls.sql.verify_incoming:
        errors.add(f"the SQL port cannot verify clients without a certificate: {remedy}", "tls.sql.verify_incoming", "ports.sql")
    elif exposed := [host for host in options.addresses.sql if options.acl.enabled and not ip_address(host).is_loopback]:
        text = f"the SQL port on {exposed[0]} needs TLS, because its passwords are ACL tokens: {remedy}"
        errors.add(f'{text}, or addresses.sql = "127.0.0.1"', "addresses.sql", "ports.sql")


def _validate_memory(text: str, errors: ErrorCollector) -> None:
    try:
        if parse_size(text) < parse_size(_MIN_MEMORY):
            errors.add(f'sql.max_memory cannot be "{text}": expected at least "{_MIN_MEMORY}"', "sql.max_memory")
    except ValueError as error:
        errors.add(f'sql.max_memory cannot be "{text}": {error}', "sql.max_memory")


def find_warnings(_options: Options, settings: Settings) -> Iterator[str]:
    if "ports.sql" not in settings and any(key.startswith(("sql.", "tls.sql.", "addresses.sql")) for key in settings):
        yield "the settings of the SQL port have no effect without ports.sql. Set it, for example to 8432."
