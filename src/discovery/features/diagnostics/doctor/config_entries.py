"""Check of the config entries that a server's configuration declares."""

from .findings import Finding, Findings, Level
from .target import Target


def check_bootstrap_entries(target: Target) -> Findings:
    if any(gauge["Value"] for gauge in target.read_gauges("mesh.bootstrap.missing_entries")):
        text = "Entries in this server's config_entries.bootstrap do not exist, so their denials are not enforced."
        action = (
            'Search the leader\'s log for "config entry not created", correct the entries, and reload the servers. '
            "If you have deleted an entry, remove it from the configuration too."
        )
        yield Finding(Level.ERROR, text, action)
