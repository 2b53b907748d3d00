"""Tokens, policies and roles as text. The format is that of Consul 1.8.7."""

import base64
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeAlias

from .output import escape_unprintable

AclObject: TypeAlias = Mapping[str, Any]
"""Object from a response of `/v1/acl/`."""

Formatter: TypeAlias = Callable[[AclObject, bool], list[str]]
"""Function that returns the lines for one object. The second argument: whether to include hash and indexes."""

_INDENT: Final = "   "
_TOKEN_WIDTH: Final = 18
ROW_WIDTH: Final = 14


def format_rows(width: int, rows: Mapping[str, object]) -> list[str]:
    return [f"{label + ':':<{width}}{escape_unprintable(str(value))}" for label, value in rows.items()]


def format_metadata(item: AclObject, is_shown: bool) -> dict[str, object]:
    """Return the rows for `-meta`."""
    if not is_shown:
        return {}
    digest = {"Hash": base64.b64decode(item["Hash"] or "").hex()} if "Hash" in item else {}
    return {**digest, "Create Index": item.get("CreateIndex", 0), "Modify Index": item.get("ModifyIndex", 0)}


def _format_time(text: str) -> str:
    """Return a time in Go's default format."""
    date, _, time = text.partition("T")
    return f"{date} {time.removesuffix('Z').removesuffix('+00:00')} +0000 UTC"


def _format_permissions(item: AclObject) -> list[str]:
    """Return one section for each kind of permission that a token or role has."""
    links = (("Policies", "Policies"), ("Roles", "Roles"))
    sections = {label: [f"{link['ID']} - {link['Name']}" for link in item.get(field) or ()] for label, field in links}
    sections["Service Identities"] = [
        f"{identity['ServiceName']} (Datacenters: {', '.join(identity.get('Datacenters') or ()) or 'all'})"
        for identity in item.get("ServiceIdentities") or ()
    ]
    sections["Node Identities"] = [
        f"{identity['NodeName']} (Datacenter: {identity['Datacenter']})" for identity in item.get("NodeIdentities") or ()
    ]
    sections["Templated Policies"] = [
        " ".join((policy["TemplateName"], *((policy.get("TemplateVariables") or {}).values())))
        for policy in item.get("TemplatedPolicies") or ()
    ]
    return [
        line for label, values in sections.items() if values for line in (f"{label}:", *(_INDENT + value for value in values))
    ]


def format_token(token: AclObject, with_metadata: bool) -> list[str]:
    rows: dict[str, object] = {"AccessorID": token["AccessorID"]}
    if "SecretID" in token:
        rows["SecretID"] = token["SecretID"]
    rows |= {"Description": token["Description"], "Local": str(token["Local"]).lower()}
    if token.get("AuthMethod"):
        rows["Auth Method"] = token["AuthMethod"]
    rows["Create Time"] = _format_time(token["CreateTime"])
    if token.get("ExpirationTime"):
        rows["Expiration Time"] = _format_time(token["ExpirationTime"])
    lines = [*format_rows(_TOKEN_WIDTH, {**rows, **format_metadata(token, with_metadata)}), *_format_permissions(token), ""]
    for policy in token.get("ExpandedPolicies") or ():
        lines += [*format_policy(policy, with_metadata), ""]
    return lines


def format_listed_token(token: AclObject, with_metadata: bool) -> list[str]:
    """Return the lines for a token in a list, which do not contain its secret."""
    return format_token({name: value for name, value in token.items() if name != "SecretID"}, with_metadata)


def format_policy(policy: AclObject, with_metadata: bool) -> list[str]:
    rows = {
        "ID": policy["ID"],
        "Name": policy["Name"],
        "Description": policy["Description"],
        "Datacenters": ", ".join(policy.get("Datacenters") or ()),
    }
    return [*format_rows(ROW_WIDTH, {**rows, **format_metadata(policy, with_metadata)}), "Rules:", policy["Rules"]]


def format_role(role: AclObject, with_metadata: bool) -> list[str]:
    rows = {"ID": role["ID"], "Name": role["Name"], "Description": role["Description"], **format_metadata(role, with_metadata)}
    return [*format_rows(ROW_WIDTH, rows), *_format_permissions(role), ""]


def format_named_list(items: Sequence[AclObject], title: str, formatter: Formatter, with_metadata: bool) -> str:
    """Return objects in a list: the field `title` of each, then its other fields with an indentation."""
    lines = []
    for item in items:
        lines.append(f"{item[title]}:")
        shown = [line for line in formatter(item, with_metadata) if line and not line.startswith(("Name:", f"{title}:"))]
        lines += [_INDENT + line for line in shown]
    return "\n".join([*lines, ""]) if lines else ""


def format_listed_policy(policy: AclObject, with_metadata: bool) -> list[str]:
    return format_policy({**policy, "Rules": ""}, with_metadata)[:-2]
