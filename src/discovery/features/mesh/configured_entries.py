"""Validation of `config_entries.bootstrap`."""

import msgspec

from discovery.config.options import Options
from discovery.config.tree import ConfigError
from discovery.model.errors import RequestFailed
from discovery.model.requests import ConfigEntryRequest


def read_bootstrap_entries(options: Options) -> tuple[ConfigEntryRequest, ...]:
    """Return a request for each entry, which creates it unless it exists. Raises `ConfigError`."""
    if not options.config_entries.bootstrap:
        return ()
    from discovery.http.request.json_body import DecodeError

    from .entries.body import decode_entry
    from .entries.rules import normalize_config_entry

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
