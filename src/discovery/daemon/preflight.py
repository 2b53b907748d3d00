"""Read-only checks of whether an agent can start. The start, a reload, `validate`, `doctor` and a migration use them."""

import os
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from discovery.acl.settings import TokenSlots
from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import FoldedDict
from discovery.base.redaction import Redactor
from discovery.config.addresses import UNIX_PREFIX
from discovery.config.audit import read_audit_sinks
from discovery.config.decode import format_errors
from discovery.config.load import LoadedConfig
from discovery.config.options import Options
from discovery.config.sources.tree import ConfigError
from discovery.local.checks.tls import TlsContexts
from discovery.local.definitions import find_port
from discovery.local.registration import prepare_file_check, prepare_file_service
from discovery.model.feature import Feature

from . import settings
from .certificates import Contexts, read_certificates
from .consul_servers import refuse_consul_data_dir
from .errors import StartFailed
from .features import import_enabled_features
from .identity import DataDirectory, IdentityError


def check_configuration(features: Sequence[Feature], loaded: LoadedConfig) -> Contexts:
    """Check the configured services, checks and certificates, and that the enabled features have their libraries.

    Loading the configuration checks none of these. Return the TLS contexts that were created from the certificates. Raises
    `ConfigError`.
    """
    check_definitions(features, loaded)
    return read_certificates(loaded)


def check_definitions(features: Sequence[Feature], loaded: LoadedConfig, *, is_partial: bool = False) -> None:
    """Check the services and checks, and that the enabled features have their libraries. Raises `ConfigError`.

    With `is_partial`, the configuration is incomplete, so a health check may refer to a service that is defined elsewhere.
    """
    errors = list(_find_invalid_definitions(loaded, is_partial))
    try:
        import_enabled_features(features, loaded.options)
    except StartFailed as error:
        errors.append(str(error))
    if errors:
        raise ConfigError(Redactor(loaded.secrets)(errors[0] if len(errors) == 1 else format_errors(errors)))


def _find_invalid_definitions(loaded: LoadedConfig, is_partial: bool) -> Iterator[str]:
    """Yield an error for each configured service or check that a freshly started agent would refuse to register."""
    options = loaded.options
    local = settings.local_settings(options, TlsContexts(), TokenSlots())
    ports: set[int] = set()
    service_ids: FoldedDict[None] = FoldedDict()
    for index, definition in enumerate(options.services):
        try:
            (service,) = settings.service_specs(replace(options, services=(definition,)))
            # The checks of an invalid service need no error of their own.
            service_ids[service.id or service.name] = None
            for prepared in prepare_file_service(service, local, {}, ports):
                service_ids[prepared.service_id] = None
                ports.add(find_port(prepared.spec))
        except (DiscoveryError, msgspec.ValidationError) as error:
            yield f"{str(error).strip()} ({loaded.items['services'][index]})"
    for index, definition in enumerate(options.checks):
        try:
            (check,) = settings.check_specs(replace(options, checks=(definition,)))
            prepare_file_check(check, local, {check.service_id} if is_partial else service_ids)
        except (DiscoveryError, msgspec.ValidationError) as error:
            yield f"{str(error).strip()} ({loaded.items['checks'][index]})"


def check_data_dir(features: Sequence[Feature], loaded: LoadedConfig) -> None:
    """Reject a data directory of another product, another node or a later release. Raises `ConfigError`."""
    options = loaded.options
    if options.dev_mode:
        return
    try:
        if options.server:
            refuse_consul_data_dir(Path(options.data_dir))
        for module in import_enabled_features(features, options):
            if hasattr(module, "check_directories"):
                module.check_directories(options)
        DataDirectory(Path(options.data_dir)).check_content(options.node_id)
    except (StartFailed, IdentityError) as error:
        raise ConfigError(f"{error}{loaded.describe_location('data_dir')}") from None


class WrittenDirectory(NamedTuple):
    key: str
    """Configuration key that names the directory."""
    path: Path
    is_created: bool
    """Whether the agent creates the directory at its first start."""


def list_written_directories(options: Options) -> list[WrittenDirectory]:
    created = [("audit.sink", Path(sink.path).parent) for sink in read_audit_sinks(options)]
    if not options.dev_mode:
        created.insert(0, ("data_dir", Path(options.data_dir)))
    files = [("log_file", options.log_file)]
    # An init script may have prepared the file in a directory of root.
    if not os.access(options.pid_file, os.W_OK):
        files.append(("pid_file", options.pid_file))
    files += [("addresses.http", host.removeprefix(UNIX_PREFIX)) for host in options.addresses.http if UNIX_PREFIX in host]
    required = [WrittenDirectory(key, Path(os.path.dirname(file)), is_created=False) for key, file in files if file]
    return [*(WrittenDirectory(key, path, is_created=True) for key, path in created), *required]


def find_unusable_paths(loaded: LoadedConfig) -> Iterator[str]:
    """Yield a text for each directory or file that the agent needs and the current user cannot use."""
    options = loaded.options
    if not options.dev_mode and (file := DataDirectory(Path(options.data_dir)).find_unusable_file()):
        yield f"Cannot use {file}: Permission denied{loaded.describe_location('data_dir')}"
    for key, directory, is_created in list_written_directories(options):
        candidates = (directory, *directory.parents) if is_created else ()
        try:
            tempfile.TemporaryFile(dir=next(filter(os.path.lexists, candidates), directory)).close()
        except OSError as error:
            yield f"Cannot write to {directory} for {key}: {error.strerror}{loaded.describe_location(key)}"
