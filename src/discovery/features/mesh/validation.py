"""Validation of the CA configuration, and of `config_entries.bootstrap`."""

from collections.abc import Iterator
from importlib.util import find_spec

import msgspec

from discovery.base.errors import RequestFailed
from discovery.config.decode import Settings
from discovery.config.error_collector import ErrorCollector
from discovery.config.options import Connect, Options
from discovery.config.sources.tree import ConfigError
from discovery.http.request.json_body import DecodeError
from discovery.model.rpc.requests import ConfigEntryRequest
from discovery.validation.unsupported_fields import find_gaps

from .ca.settings import (
    PROVIDERS,
    VAULT,
    InvalidSettings,
    describe_missing_hvac,
    find_unknown,
    parse_settings,
    refuse_misplaced_key,
    to_api_names,
)
from .entries.rules import normalize_config_entry
from .entry_body import decode_entry


def validate(options: Options, errors: ErrorCollector) -> None:
    if options.connect.enabled:
        _validate_ca(options.connect, errors)
        if options.server and options.connect.ca_provider == VAULT and find_spec("hvac") is None:
            errors.add(f"connect.ca_provider: {describe_missing_hvac()}", "connect.ca_provider")
    try:
        requests = read_bootstrap_entries(options)
    except ConfigError as error:
        errors.add_for_item(str(error))
        return
    for number, request in enumerate(requests if options.server else ()):
        # The leader would not create the entry. A new cluster would then run without its denials too.
        for found in find_gaps(request.kind, request.entry or {}):
            if found.is_protection:
                errors.add_for_item(f"config_entries.bootstrap[{number}]: {found.field} is not supported. {found.gap.reason}")


def _validate_ca(connect: Connect, errors: ErrorCollector) -> None:
    if connect.ca_provider not in PROVIDERS:
        expected = " or ".join(f'"{name}"' for name in PROVIDERS)
        errors.add(f'connect.ca_provider "{connect.ca_provider}" is not supported, expected {expected}', "connect.ca_provider")
        return
    try:
        config = to_api_names(connect.ca_config)
        refuse_misplaced_key(connect.ca_provider, config)
        parse_settings(config, connect.ca_provider)
    except InvalidSettings as error:
        errors.add(f"connect.ca_config: {error.text}", "connect.ca_config", "connect.ca_provider")


def read_bootstrap_entries(options: Options) -> tuple[ConfigEntryRequest, ...]:
    """Return a request for each entry, which creates it unless it exists. Raises `ConfigError`."""
    requests = []
    for number, document in enumerate(options.config_entries.bootstrap):
        try:
            given = decode_entry(msgspec.json.encode(document))
            name, entry = normalize_config_entry(given["Kind"], given["Name"], given)
        except (DecodeError, RequestFailed) as error:
            raise ConfigError(f"config_entries.bootstrap[{number}]: {str(error).strip()}") from None
        requests.append(
            ConfigEntryRequest(op="upsert-cas", kind=given["Kind"], name=name, entry=entry, datacenter=options.datacenter)
        )
    return tuple(requests)


def find_warnings(options: Options, settings: Settings) -> Iterator[str]:
    if options.config_entries.bootstrap and not options.server:
        yield "config_entries.bootstrap has no effect on a client agent. Move it to the configuration of the servers."
    for number, request in enumerate(read_bootstrap_entries(options) if options.server else ()):
        for found in find_gaps(request.kind, request.entry or {}):
            yield f"config_entries.bootstrap[{number}]: {found}"
    if not options.server and any(key.startswith("connect.ca_") for key in settings):
        yield "connect.ca_provider and connect.ca_config have no effect on a client agent. Only servers use them."
    elif not options.connect.enabled and any(key.startswith("connect.ca_") for key in settings):
        yield "connect.ca_provider and connect.ca_config have no effect with connect.enabled = false"
    else:
        provider = options.connect.ca_provider
        for name in options.connect.ca_config:
            (api_name,) = to_api_names({name: None})
            # Consul 1.8 stores a rotation period by default, so it counts as known.
            if api_name == "RotationPeriod" or find_unknown({api_name: None}, provider):
                yield f'connect.ca_config: {name} has no effect with the provider "{provider}". Correct its name, or remove it.'
