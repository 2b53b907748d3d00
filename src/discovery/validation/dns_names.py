"""Domain names and their limits (RFC 1035, section 2.3.4), and the names of the catalog that DNS cannot express."""

import ipaddress
import re
from collections.abc import Iterable, Iterator
from typing import Final

from discovery.model.definitions import ServiceSpec
from discovery.model.records import NodeService
from discovery.model.selection.instances import find_meta_warnings

MAX_LABEL_BYTES: Final = 63
MAX_NAME_BYTES: Final = 255
Name = tuple[bytes, ...]
_SPECIAL_CHARACTER: Final = re.compile(r"[^A-Za-z0-9_.-]")
"""Pattern for characters that make a DNS name unusable. The agent accepts them, but most resolvers reject or convert them."""
_SHORTEST_SUFFIX: Final = ".node.a"
_MAX_SHOWN_LENGTH: Final = 80


def parse_name(text: str) -> Name:
    """Parse a name like `web.service.consul.`. Raises `ValueError` if DNS does not allow it."""
    text = text.removesuffix(".")
    labels = tuple(label.encode() for label in text.split(".")) if text else ()
    if not all(0 < len(label) <= MAX_LABEL_BYTES for label in labels) or sum(map(len, labels)) + len(labels) >= MAX_NAME_BYTES:
        raise ValueError(f"{text!r} is not a valid DNS name")
    return labels


def explain_service_name(name: str) -> str:
    """Return the reason why a service name is unusable in DNS, such as "it has a dot, …", or an empty text if it is usable."""
    return "it has a dot, and DNS reads the part before a dot as a tag" if "." in name else explain_dotted_name(name)


def explain_dotted_name(name: str) -> str:
    """Return the reason why the name of a node, tag or prepared query is unusable in DNS, or an empty text if it is usable.

    Unlike service names, these names may contain dots.
    """
    if special := _SPECIAL_CHARACTER.search(name):
        return f"it has the character {special[0]!r}, which most resolvers reject"
    labels = name.split(".")
    if not all(labels):
        return "it begins or ends with a dot, or has two in a row" if name else "it is empty"
    if max(map(len, labels)) > MAX_LABEL_BYTES:
        return f"it has more than {MAX_LABEL_BYTES} characters" + (" between two dots" if len(labels) > 1 else "")
    if len(name + _SHORTEST_SUFFIX) + 1 >= MAX_NAME_BYTES:
        return f"with the domain, it has more than {MAX_NAME_BYTES - 2} characters"
    return ""


def find_address_warnings(address: str, tagged: Iterable[str] = ()) -> Iterator[str]:
    """Yield a warning for each address of a node or service that is neither an IP address nor a possible host name."""
    for each in dict.fromkeys((address, *tagged)):
        if each and not _is_address(each):
            yield (
                f"The address {each[:_MAX_SHOWN_LENGTH]!r} is neither an IP address nor a host name, so clients of DNS cannot"
                " connect to it. Correct it, and give a port in its own field"
            )


def _is_address(text: str) -> bool:
    name = text.removesuffix(".")
    # The last label of a host name is never a number (RFC 1123, section 2.1).
    if not name.rpartition(".")[2].isdigit() and not explain_dotted_name(name):
        return True
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def find_service_dns_warnings(service: NodeService | ServiceSpec) -> Iterator[str]:
    """Yield a warning for the name, each tag, each address and each selection setting of a service that DNS cannot use."""
    yield from find_meta_warnings(service.meta)
    name = service.service if isinstance(service, NodeService) else service.name
    yield from find_address_warnings(service.address, (each.address for each in (service.tagged_addresses or {}).values()))
    # A sidecar is found under the name of its service, and has the tags of that service.
    if service.kind == "connect-proxy" or not name:
        return
    if reason := explain_service_name(name):
        yield _describe("service", name, reason)
    for tag in service.tags or ():
        # Tags such as `traefik.enable=true` are settings for other applications, and are not meant to be looked up.
        if not _SPECIAL_CHARACTER.search(tag):
            yield from find_name_warnings("tag", tag)
            if tag.lower().endswith(".port"):
                yield _describe("tag", tag, "DNS reads the part before .port as the name of a port")


def find_name_warnings(subject: str, name: str) -> Iterator[str]:
    """Yield a warning if the name of a node, tag or prepared query is unusable in DNS."""
    if name and (reason := explain_dotted_name(name)):
        yield _describe(subject, name, reason)


def _describe(subject: str, name: str, reason: str) -> str:
    return f"The {subject} {name[:_MAX_SHOWN_LENGTH]!r} cannot be looked up in DNS: {reason}. Rename it, or use the HTTP API"
