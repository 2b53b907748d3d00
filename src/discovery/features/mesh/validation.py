"""Validation of the settings of the certificate authority, and of `config_entries.bootstrap`."""

from discovery.config.error_collector import ErrorCollector
from discovery.config.options import Connect, Options
from discovery.config.tree import ConfigError

from .ca.settings import PROVIDER, InvalidSettings, parse_settings, refuse_misplaced_key, to_api_names
from .configured_entries import read_bootstrap_entries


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
