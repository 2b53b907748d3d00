"""Entries of `retry_join` that describe a search through a cloud provider. The feature `cloud_join` executes them.

Source: Consul documentation (cloud auto-join).
"""

import re
from collections.abc import Callable, Iterator
from typing import Final

from discovery.base.redaction import HIDDEN
from discovery.syntax.go_text import parse_bool

JOIN_KEYS: Final = ("retry_join", "retry_join_wan", "start_join", "start_join_wan")
_PART: Final = r"(\w+)(?:=|\s+=\s*)(\"(?:\\.|[^\"\\])*\"|[^\s\"]\S*|)"
_PARTS: Final = re.compile(rf"\s*{_PART}(?:\s+{_PART})*\s*")
_AWS_HIDDEN: Final = {"access_key_id", "secret_access_key", "session_token", "endpoint"}
_PARAMETERS: Final = {
    "aws": {"provider", "region", "tag_key", "tag_value", "addr_type", "service", "ecs_cluster", "ecs_family", *_AWS_HIDDEN},
    "k8s": {"provider", "kubeconfig", "namespace", "label_selector", "field_selector", "host_network"},
}
_CHOICES: Final = {"addr_type": ("private_v4", "public_v4", "public_v6"), "service": ("ec2", "ecs")}
"""Valid values of each parameter that allows only certain values. As in Consul, an invalid value selects the default."""
_PUBLIC: Final = (_PARAMETERS["aws"] | _PARAMETERS["k8s"] | {"zone_pattern"}) - _AWS_HIDDEN
"""Parameters whose values may appear in logs. All others are hidden, because each provider names its credentials differently."""


def is_cloud_join(host: str) -> bool:
    """Return whether an entry of `retry_join` describes a search through a cloud provider.

    Any equals sign counts, because no address contains one. So a misspelt `provider=` is recognized too.
    """
    return "=" in host


def is_usable(entry: str) -> bool:
    """Return whether the agent can execute the cloud search that this entry of `retry_join` describes."""
    return not _find_problem(entry)


def read_parameters(entry: str) -> dict[str, str]:
    """Return the parameters of a usable entry, without empty and ignored ones."""
    parameters = _parse(entry)
    ignored = dict(_find_ignored(parameters))
    return {name: value for name, value in parameters.items() if name not in ignored}


def check_cloud_join(entry: str) -> Iterator[str]:
    """Yield a warning if the cloud entry as a whole has no effect. Otherwise yield one for each parameter that is ignored."""
    if problem := _find_problem(entry):
        yield f'"{describe_entry(entry)}" has no effect: {problem}'
        return
    for name, expected in _find_ignored(_parse(entry)):
        yield f'{name} in "{describe_entry(entry)}" has no effect: expected one of {expected}'


def _parse(entry: str) -> dict[str, str]:
    return {name: value for name, text in re.findall(_PART, entry) if (value := _remove_quotes(text))}


def _find_problem(entry: str) -> str:
    if not _PARTS.fullmatch(entry):
        return "expected name=value pairs, with double quotes around values that contain spaces"
    parameters = _parse(entry)
    if parameters.get("provider") not in _PARAMETERS:
        return (
            "only provider=aws and provider=k8s are supported. Join by a DNS name with the addresses of the servers instead, "
            'such as ["servers.example.internal"]'
        )
    if parameters["provider"] == "aws" and "tag_key" not in parameters:
        return "expected tag_key and tag_value, which select the instances"
    try:
        parse_bool(parameters.get("host_network", "false"))
    except ValueError:
        return "expected true or false for host_network"
    return ""


def _find_ignored(parameters: dict[str, str]) -> Iterator[tuple[str, str]]:
    """Yield each parameter with an unknown name or value, together with the valid names or values."""
    known = _PARAMETERS[parameters["provider"]]
    for name, value in parameters.items():
        if name not in known:
            yield name, ", ".join(sorted(known))
        elif name in _CHOICES and value not in _CHOICES[name]:
            yield name, ", ".join(_CHOICES[name])


def describe_entry(entry: str) -> str:
    """Return an entry without its credentials, for the log."""
    return replace_credentials(entry, lambda _secret: HIDDEN)


def replace_credentials(entry: str, hide: Callable[[str], str]) -> str:
    """Return an entry with each possible credential replaced by the result of `hide`.

    An entry that cannot be parsed is replaced as a whole.
    """
    if not _PARTS.fullmatch(entry):
        return hide(entry)
    parts: list[tuple[str, str]] = re.findall(_PART, entry)
    return " ".join(f"{name}={value if name in _PUBLIC or not value else hide(_remove_quotes(value))}" for name, value in parts)


def _remove_quotes(value: str) -> str:
    return re.sub(r"\\(.)", r"\1", value[1:-1]) if value.startswith('"') else value
