"""Validation of the settings of the certificate authority, and of `config_entries.bootstrap`."""

import msgspec

from discovery.config.error_collector import ErrorCollector
from discovery.config.options import Connect, Options
from discovery.config.tree import ConfigError
from discovery.http.request.json_body import DecodeError
from discovery.model.errors import RequestFailed
from discovery.model.requests import ConfigEntryRequest

from .ca.settings import PROVIDER, InvalidSettings, parse_settings, refuse_misplaced_key, to_api_names
from .entries.rules import normalize_config_entry
from .entry_body import decode_entry


def validate(options: Options, errors: ErrorCollector) -> None:
    if options.connect.enabled:
        _validate_authority(options.connect, errors)
    try:
        read_bootstrap_entries(options)
    except ConfigError as error:
        errors.add(str(error))


def _validate_authority(connect: Connect, errors: ErrorCollector) -> None:
    if connect.ca_provider != PROVIDER:
        errors.add(f'connect.ca_provider "{connect.ca_provider}" is not supported, expected "{PROVIDER}"', "connect.ca_provider")
        return
    try:
        config = to_api_names(connect.ca_config)
        refuse_misplaced_key(connect.ca_provider, config)
        parse_settings(config)
    except InvalidSettings as error:
        errors.add(f"connect.ca_config: {error.text}", "connect.ca_config")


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
