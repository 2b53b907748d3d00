"""Tokens, policies and roles as text. The format is Consul's."""

import base64
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from discovery.syntax.timestamp import Timestamp

from .output import escape_unprintable

type AclObject = Mapping[str, Any]
"""Object from a response of `/v1/acl/`."""

type Formatter = Callable[[AclObject, bool], list[str]]
"""Function that returns the lines for one ACL object. Its second argument says whether to include the hash and the indexes."""

_INDENT: Final = "   "
_SYNTHETIC: Final = "synthetic policy generated from "
"""Start of the description of a policy that is generated from an identity.

The ID of such a policy has no dashes, unlike the IDs of stored policies.
"""
_TOKEN_WIDTH: Final = 18
ROW_WIDTH: Final = 14


def format_rows(width: int, rows: Mapping[str, object]) -> list[str]:
    return [f"{label + ':':<{width}}{escape_unprintable(str(value))}" for label, value in rows.items()]


def format_metadata(item: AclObject, is_shown: bool) -> dict[str, object]:
    """Return the hash and the indexes of an ACL object, which the flag `-meta` shows. The result is empty unless `is_shown`."""
    if not is_shown:
        return {}
    digest = {"Hash": base64.b64decode(item["Hash"] or "").hex()} if "Hash" in item else {}
    return {**digest, "Create Index": item.get("CreateIndex", 0), "Modify Index": item.get("ModifyIndex", 0)}


def _format_time(text: str) -> str:
    """Return a time in Go's default format."""
    return str(Timestamp.parse(text)).replace("T", " ").replace("Z", " +0000 UTC")


def _list_identities(item: AclObject) -> dict[str, list[tuple[str, str]]]:
    """Return the service identities, node identities and templated policies of a token or role, by their heading.

    Each item is a pair: the text to print, and the words by which the description of its generated policy refers to it.
    """
    services = [
        (
            f"{identity['ServiceName']} (Datacenters: {', '.join(identity.get('Datacenters') or ()) or 'all'})",
            f'service identity "{identity["ServiceName"]}"',
        )
        for identity in item.get("ServiceIdentities") or ()
    ]
    nodes = [
        (f"{identity['NodeName']} (Datacenter: {identity['Datacenter']})", f'node identity "{identity["NodeName"]}"')
        for identity in item.get("NodeIdentities") or ()
    ]
    templates = []
    for policy in item.get("TemplatedPolicies") or ():
        name = policy["TemplateName"]
        variables = (policy.get("TemplateVariables") or {}).values()
        templates.append((" ".join((name, *variables)), f'templated policy {name} "{"".join(variables)}"'))
    return {"Service Identities": services, "Node Identities": nodes, "Templated Policies": templates}


def _format_sections(sections: Mapping[str, list[str]], indent: str) -> list[str]:
    return [line for label, lines in sections.items() if lines for line in (f"{label}:", *_indent(lines, indent))]


def _indent(lines: Iterable[str], indent: str = "\t") -> list[str]:
    return [line and indent + line for line in lines]


def _format_permissions(item: AclObject) -> list[str]:
    """Return one section for each kind of permission that a token or role has."""
    sections = {field: [f"{link['ID']} - {link['Name']}" for link in item.get(field) or ()] for field in ("Policies", "Roles")}
    sections |= {label: [text for text, _ in identities] for label, identities in _list_identities(item).items()}
    return _format_sections(sections, _INDENT)


def _format_expanded(item: AclObject, token: AclObject) -> list[str]:
    """Return the permissions of a token, or of one of its roles, with their rules."""
    policies = token["ExpandedPolicies"] or ()
    by_id = {each["ID"]: each for each in (*policies, *(token.get("ExpandedRoles") or ()))}
    by_origin = {each["Description"].removeprefix(_SYNTHETIC): each for each in policies if "-" not in each["ID"]}

    def describe(title: str, found: AclObject, fields: Sequence[str]) -> list[str]:
        lines = [escape_unprintable(f"{name}: {found[name]}") for name in fields if name in found]
        if "Rules" in found:
            lines += ["Rules:", *_indent(found["Rules"].splitlines()), ""]
        return [title, *_indent([*lines, *_format_expanded(found, token)])]

    def describe_links(label: str, field: str) -> list[str]:
        links = [(f"{label} Name: {link['Name']}", by_id.get(link["ID"], link)) for link in item.get(field) or ()]
        return [line for title, found in links for line in describe(title, found, ("ID", "Description"))]

    sections = {"Policies": describe_links("Policy", "Policies")}
    for label, identities in _list_identities(item).items():
        sections[label] = [
            line for text, origin in identities for line in describe(f"Name: {text}", by_origin.get(origin, {}), ("Description",))
        ]
    return _format_sections({**sections, "Roles": describe_links("Role", "Roles")}, "\t")


def _format_defaults(token: AclObject) -> list[str]:
    return [
        "=== End of Authorizer Layer 0: Token ===",
        "=== Start of Authorizer Layer 2: Agent Configuration Defaults (Inherited) ===",
        "Description: Settings of the agent that has responded. Other agents may have different ones.",
        f'Resolved By Agent: "{escape_unprintable(token["ResolvedByAgent"])}"',
        "",
        f"Default Policy: {token['AgentACLDefaultPolicy']}",
        "\tDescription: Decides if no rule matches (acl.default_policy).",
        "",
        f"Down Policy: {token['AgentACLDownPolicy']}",
        "\tDescription: Decides while the token cannot be resolved (acl.down_policy).",
        "",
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
    lines = format_rows(_TOKEN_WIDTH, {**rows, **format_metadata(token, with_metadata)})
    if "ExpandedPolicies" in token:
        return [*lines, *_format_expanded(token, token), *_format_defaults(token), ""]
    return [*lines, *_format_permissions(token), ""]


def format_listed_token(token: AclObject, with_metadata: bool) -> list[str]:
    """Return the lines for a token in a list. Its secret is `<hidden>`, as Consul shows it without `acl:write`."""
    return format_token({**token, "SecretID": "<hidden>"}, with_metadata)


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
    """Return the lines for a list of ACL objects.

    Each object gets a heading, which is the value of the field that `title` names. Its other fields follow, indented.
    """
    lines = []
    for item in items:
        lines.append(f"{item[title]}:")
        shown = [line for line in formatter(item, with_metadata) if line and not line.startswith(("Name:", f"{title}:"))]
        lines += [_INDENT + line for line in shown]
    return "\n".join([*lines, ""]) if lines else ""


def format_listed_policy(policy: AclObject, with_metadata: bool) -> list[str]:
    return format_policy({**policy, "Rules": ""}, with_metadata)[:-2]
