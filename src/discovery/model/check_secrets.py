"""Credentials in the check definitions that the catalog stores.

They are found by position, not by name: the user and the query of the URL, the values of the headers, the body, and the
arguments of a command. `acl/check_secrets.py` decides who sees them.

A reader gets `MASK` instead of each one. If they were left out, a client that reads a check and writes it back would remove
them, and a checker would report that the target rejects its requests.
"""

from typing import Final

from discovery.base.redaction import hide_arguments, split_url
from discovery.base.structs import replace

from .records import NO_DEFINITION, CheckDefinition, HealthCheck

MASK: Final = "<hidden>"


def has_secrets(definition: CheckDefinition) -> bool:
    """Return whether a definition has credentials, or their masks."""
    return definition != NO_DEFINITION and any(_list_secrets(definition))


def is_masked(definition: CheckDefinition) -> bool:
    """Return whether a definition was read without its credentials, so that it must be neither stored nor run."""
    return definition != NO_DEFINITION and MASK in _list_secrets(definition)


def _list_secrets(definition: CheckDefinition) -> list[str]:
    url = split_url(definition.http)
    headers = [value for values in (definition.header or {}).values() for value in values]
    command = definition.script_args or []
    arguments = [given for given, shown in zip(command, hide_arguments(command, ""), strict=True) if not shown or given == MASK]
    return [url.user, url.query[1:], *headers, definition.body, *arguments]


def mask_secrets(check: HealthCheck) -> HealthCheck:
    """Return a check with `MASK` instead of each credential."""
    definition = check.definition
    url = split_url(definition.http)
    masked = replace(
        definition,
        http=f"{url.scheme}{f'{MASK}@' if url.user else ''}{url.location}{f'?{MASK}' if url.query[1:] else ''}",
        header=definition.header and {name: [MASK] * len(values) for name, values in definition.header.items()},
        body=MASK if definition.body else "",
        script_args=definition.script_args and hide_arguments(definition.script_args, MASK),
    )
    return replace(remove_secrets_from_output(check), definition=masked)


def remove_secrets_from_output(check: HealthCheck) -> HealthCheck:
    """Return a check whose output quotes only the scheme, host and path of its URL. consul-esm quotes the whole URL."""
    if not (check.definition.http and check.output):
        return check
    url = split_url(check.definition.http)
    output = check.output
    # Go's errors have asterisks instead of the password.
    for user in (url.user, f"{url.user.partition(':')[0]}:***") if url.user else ():
        output = output.replace(f"{user}@{url.location}", url.location)
    output = output.replace(url.location + url.query, url.location)
    return check if output == check.output else replace(check, output=output)
