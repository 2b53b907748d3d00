"""`acl token`, `policy` and `role`: ACL objects."""

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from discovery.acl.lint import find_warnings
from discovery.acl.rules import InvalidRules
from discovery.api_client.acl_objects import edit_object
from discovery.api_client.client import Client, Params, StatusError
from discovery.api_client.replies import decode_reply
from discovery.cli.acl_output import (
    Formatter,
    format_listed_policy,
    format_listed_token,
    format_named_list,
    format_policy,
    format_role,
    format_token,
)  # fmt: skip
from discovery.cli.action import Action, Group
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError, UsageError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, print_result
from discovery.cli.revocations import describe_copies, describe_remains, has_management_policy
from discovery.cli.values import read_text, read_text_value
from discovery.config.sources.read import SourceText, parse
from discovery.config.sources.tree import ConfigError, to_python
from discovery.model.acl import AclToken
from discovery.syntax.duration import Duration
from discovery.syntax.timestamp import Timestamp
from discovery.tasks import runtime

_UUID_LENGTH: Final = 36
_APPEND: Final = "append-"
"""Prefix of the flags that add items to a list of a token."""

type _FieldReader = Callable[[Arguments, str, Client], object]
"""Function that returns the value of a field from a flag, or None if the flag is not set."""


def read_flag(args: Arguments, flag: str, _: Client) -> object:
    value = args.values[flag]
    if flag not in args.explicit:
        return None
    return str(value) if isinstance(value, Duration) else value


def _link_reader(objects: str) -> _FieldReader:
    """Return a function that reads references to ACL objects from flags such as `-policy-id=a -policy-name=b`."""

    def read(args: Arguments, noun: str, client: Client) -> object:
        ids = [find_id(client, noun.removeprefix(_APPEND), objects, text) for text in args.texts(f"{noun}-id")]
        return [*({"ID": link_id} for link_id in ids), *({"Name": name} for name in args.texts(f"{noun}-name"))] or None

    return read


def _read_service_identities(args: Arguments, flag: str, _client: Client) -> object:
    """Return service identities, for flags such as `name` or `name:dc1,dc2`."""
    found = []
    for text in args.texts(flag):
        name, _, datacenters = text.partition(":")
        found.append({"ServiceName": name, **({"Datacenters": datacenters.split(",")} if datacenters else {})})
    return found or None


def _read_node_identities(args: Arguments, flag: str, _client: Client) -> object:
    """Return node identities, for flags such as `name:dc1`."""
    found = []
    for text in args.texts(flag):
        name, colon, datacenter = text.partition(":")
        if not (name and colon and datacenter):
            raise CommandError(f'Malformed -{flag} argument: "{text}". Expecting NODENAME:DATACENTER')
        found.append({"NodeName": name, "Datacenter": datacenter})
    return found or None


def _read_templated_policies(args: Arguments, flag: str, _client: Client) -> object:
    """Return templated policies, for flags such as `-templated-policy=builtin/service -var=name:web`, or from a file."""
    found: list[dict[str, Any]] = []
    if args.text(flag):
        variables = [text.partition(":") for text in args.texts("var")]
        if not all(colon for _, colon, _ in variables):
            raise CommandError("Malformed -var argument. Expecting NAME:VALUE")
        values = {name.lower(): value for name, _, value in variables}
        found.append({"TemplateName": args.text(flag), **({"TemplateVariables": values} if values else {})})
    if path := args.text(f"{flag}-file"):
        found += _read_template_file(path)
    return found or None


def _read_template_file(path: str) -> list[dict[str, Any]]:
    """Return the templated policies in a file with blocks such as `templated_policy "builtin/service" { name = "web" }`."""
    syntax = "json" if path.endswith(".json") else "hcl"
    try:
        root = parse(SourceText(path, syntax, read_text(path, "Error reading file"))).root
    except ConfigError as error:
        raise CommandError(f"Error: {error}") from None
    if not root.entries:
        raise CommandError(f"Error: {path} is empty, expected a templated_policy block")
    found = []
    for block in root.entries:
        templates = to_python(block.node)
        if block.key.replace("_", "").lower() != "templatedpolicy" or not isinstance(templates, dict):
            raise CommandError(f'Error: {path}: expected blocks such as templated_policy "builtin/service" {{ name = "web" }}')
        for name, uses in templates.items():
            for variables in uses if isinstance(uses, list) and uses else [uses]:
                found.append({"TemplateName": name, **({"TemplateVariables": variables} if variables else {})})
    return found


def _read_rules(args: Arguments, flag: str, client: Client) -> object:
    """Return the rules of a policy. Print warnings about rules that probably do not have the intended effect."""
    rules = read_text_value(args.text(flag)) if args.text(flag) else read_flag(args, flag, client)
    if rules is not None:
        try:
            warnings = find_warnings(str(rules))
        except InvalidRules:
            # The server decides, because it may be a later release with other resources.
            warnings = []
        for warning in warnings:
            print(f"Warning: {warning}", file=sys.stderr)
    return rules


def find_id(client: Client, noun: str, objects: str, text: str, field: str = "ID") -> str:
    """Return the ID that begins with `text`. A complete ID needs no request. Raises `CommandError`."""
    if len(text) == _UUID_LENGTH:
        return text
    with error_context(f"Error determining {noun} ID"):
        found = [item[field] for item in client.get(f"/v1/acl/{objects}").json() if item[field].startswith(text)]
    if len(found) != 1:
        reason = f"No such {noun} ID with prefix: {text}" if not found else f"Partial {noun} ID is not unique: {text}"
        raise CommandError(f"Error determining {noun} ID: {reason}")
    return str(found[0])


def _select_unused(client: Client, tokens: list[dict[str, Any]], age: Duration) -> list[dict[str, Any]]:
    """Return the tokens that are older than `age`, and that no datacenter has seen in use during the last `age`."""
    limit = runtime.time() - age.seconds
    used: set[str] = set()
    for datacenter in client.get("/v1/catalog/datacenters").json():
        record = client.get("/v1/internal/acl/token-use", {"dc": datacenter}).json()
        used.update(accessor for accessor, last in record["LastUses"].items() if last >= limit)
        _warn_about_gaps(datacenter, record, limit)
    return [token for token in tokens if token["AccessorID"] not in used and Timestamp.parse(token["CreateTime"]) < limit * 1e9]


def _warn_about_gaps(datacenter: str, record: Mapping[str, Any], limit: float) -> None:
    """Warn if a datacenter's record of token use is incomplete, because then a token listed as unused may be in use."""
    if record["RecordedSince"] > limit:
        since = datetime.fromtimestamp(record["RecordedSince"], UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
        print(f"Warning: {datacenter} has recorded the use of tokens only since {since}.", file=sys.stderr)
    if record["Unreachable"]:
        print(f"Warning: these servers did not respond: {', '.join(record['Unreachable'])}", file=sys.stderr)


@dataclass(frozen=True, slots=True, kw_only=True)
class Resource:
    """Type of ACL object, such as token or policy, with the commands that manage it.

    `fields` maps each field of the API object to the flag that sets it and the function that reads this flag. `key` is the name
    of the flag that selects an object.
    """

    name: str
    plural: str
    flags: tuple[Flag, ...]
    fields: Mapping[str, tuple[str, _FieldReader]]
    format_object: Formatter
    format_list: Callable[[Sequence[Mapping[str, Any]], bool], str]
    create_example: str
    """Flags for the example on the help page of the command `create`."""
    key: str = "id"
    id_field: str = "ID"
    required: tuple[str, ...] = ()
    """Flags that `create` needs."""
    create_flags: tuple[Flag, ...] = ()
    """Flags that only `create` has, because they set fields that `update` cannot change."""
    list_flags: tuple[Flag, ...] = ()
    accepts_name: bool = False
    """Whether `-name` can be used instead of `-id`."""

    @property
    def display_name(self) -> str:
        return self.name.replace("-", " ")

    @property
    def path(self) -> str:
        return f"/v1/acl/{self.name}"

    def build_body(self, args: Arguments, client: Client, prefix: str = "") -> dict[str, object]:
        """Return the fields of the object that the flags set.

        Raises `CommandError`. With a `prefix` such as `append-`, read the flags whose names begin with that prefix instead.
        """
        if args.values.get("var") and not (args.text("templated-policy") or args.values.get("append-templated-policy")):
            raise CommandError("Cannot specify -var without -templated-policy!")
        flags = {field: (prefix + flag, read) for field, (flag, read) in self.fields.items()}
        values = {field: read(args, flag, client) for field, (flag, read) in flags.items() if _has_flag(args, flag)}
        return {field: value for field, value in values.items() if value is not None}

    def find_path(self, args: Arguments) -> tuple[str, str, str]:
        """Return the API path of the object that the flags select, the kind of selector, and the selector's value.

        The kind is `ID` or `name`. Raises `CommandError`.
        """
        selected = args.text(self.key)
        if selected and self.key == "name":
            return f"{self.path}/{selected}", "name", selected
        if selected:
            found = find_id(create_client(args), self.display_name, self.plural, selected, self.id_field)
            return f"{self.path}/{found}", "ID", found
        if self.accepts_name and args.text("name"):
            return f"{self.path}/name/{args.text('name')}", "name", args.text("name")
        raise CommandError(
            "Must specify either the -id or -name parameters" if self.accepts_name else f"Must specify the -{self.key} parameter"
        )

    def print_object(self, args: Arguments, item: Mapping[str, Any]) -> None:
        print_result(args, "\n".join(self.format_object(item, args.flag("meta"))), item)

    def list_all(self, args: Arguments) -> None:
        with error_context(f"Failed to retrieve the {self.display_name} list"):
            params = {"authmethod": args.text("method")} if args.values.get("method") else {}
            items = create_client(args).get(f"/v1/acl/{self.plural}", params).json() or []
            if "unused" in args.explicit:
                items = _select_unused(create_client(args), items, args.duration("unused"))
        print_result(args, self.format_list(items, args.flag("meta")), items)

    def read(self, args: Arguments) -> None:
        params = {"expanded": "true"} if args.values.get("expanded") else {}
        if "self" in args.values and args.flag("self"):
            with error_context(f"Error reading {self.display_name}"):
                self.print_object(args, create_client(args).get(f"{self.path}/self", params).json())
            return
        self.print_object(args, self.fetch(create_client(args), *self.find_path(args), params))

    def fetch(self, client: Client, path: str, kind: str, selected: str, params: Params | None = None) -> dict[str, Any]:
        """Return the object that `find_path` selected. Raises `CommandError`."""
        with error_context(f'Error reading {self.display_name} "{selected}"'):
            try:
                item: dict[str, Any] = client.get(path, params).json()
            except StatusError as error:
                if error.status != 404:
                    raise
                raise CommandError(f'{self.display_name.capitalize()} not found with {kind} "{selected}"') from None
        return item

    def create(self, args: Arguments) -> None:
        """Create an object and print it. Raises `CommandError`."""
        for flag in self.required:
            if not args.text(flag):
                raise UsageError(f"Missing required '-{flag}' flag")
        client = create_client(args)
        body = self.build_body(args, client)
        with error_context(f"Failed to create new {self.display_name}"):
            self.print_object(args, client.put(self.path, body).json())

    def update(self, args: Arguments) -> None:
        """Update the fields whose flags are set. A list is replaced, unless the flags ask to append to it or merge it."""
        client = create_client(args)
        path, current = self.resolve(args, client)
        changes = self.build_body(args, client)
        appended = self.build_body(args, client, _APPEND)
        changes |= appended

        def edit(stored: dict[str, Any]) -> dict[str, Any]:
            if _has_flag(args, "no-merge") and args.flag("no-merge"):
                stored = {name: stored[name] for name in (self.id_field, "Name", "Type", "AuthMethod") if name in stored}
            edited = stored | changes
            for field, value in changes.items():
                if field == "Config" and isinstance(value, dict) and not args.text("config"):
                    # The flags for Kubernetes change single settings.
                    edited[field] = {**(stored.get(field) or {}), **value}
                if isinstance(value, list) and (field in appended or self.is_merged(args, field)):
                    present = stored.get(field) or []
                    edited[field] = [*present, *(item for item in value if not _contains(present, item))]
            return edited

        with error_context(f"Error updating {self.display_name} {current.get(self.id_field) or current.get('Name')}"):
            self.print_object(args, edit_object(client, path, current, edit))

    def is_merged(self, args: Arguments, field: str) -> bool:
        """Return whether an update adds items to a list, instead of replacing it."""
        if self.name == "token":
            return args.flag(_MERGE_FLAGS[field]) if field in _MERGE_FLAGS else False
        return self.name == "role" and not args.flag("no-merge")

    def delete(self, args: Arguments) -> None:
        client = create_client(args)
        path = self.find_path(args)[0]
        if self.accepts_name and args.text("name"):
            path = self.resolve(args, client)[0]
        name = path.removeprefix(f"{self.path}/")
        with error_context(f'Error deleting {self.display_name} "{name}"'):
            found = client.get(path, accept=(200, 403, 404, 500)) if self.name == "token" else None
            token = decode_reply(found, AclToken) if found is not None and found.status == 200 else None
            remains = describe_remains(client) if token and has_management_policy(token) else ""
            client.delete(path)
        print_result(args, f'{self.display_name.capitalize()} "{name}" deleted successfully', {"Deleted": name})
        copies = describe_copies(client, [name]) if token and not token.local else ""
        for note in filter(None, (remains, copies)):
            print(note, file=sys.stderr)

    def resolve(self, args: Arguments, client: Client) -> tuple[str, dict[str, Any]]:
        """Fetch the object that the flags select. Return the API path for writing to it, and the object."""
        path, kind, selected = self.find_path(args)
        item = self.fetch(client, path, kind, selected)
        return f"{self.path}/{item['Name'] if self.key == 'name' else item[self.id_field]}", item

    def clone(self, args: Arguments) -> None:
        path = f"{self.find_path(args)[0]}/clone"
        with error_context(f"Error cloning {self.display_name}"):
            body = {"Description": args.text("description")} if args.text("description") else {}
            self.print_object(args, create_client(args).put(path, body).json())

    def create_group(self, more: Mapping[str, Action] | None = None, read_flags: tuple[Flag, ...] = ()) -> Group:
        usage = f"acl {self.name}"
        plural = self.plural.replace("-", " ")
        one = f"an {self.display_name}" if self.display_name.startswith("a") else f"a {self.display_name}"
        key_flag = Flag(self.key, help=f"Name of the {self.display_name}." if self.key == "name" else _ID_HELP)
        name_flags: tuple[Flag, ...] = (
            (Flag("name", help=f"Name of the {self.display_name}.", excludes=("id",)),) if self.accepts_name else ()
        )
        name_flags += (_ACCESSOR_ID,) if self.name == "token" else ()
        common = (*SERVER_FLAGS, FORMAT, _METADATA)
        body_flags = tuple(flag for flag in self.flags if flag.name != self.key)
        update_flags = (*common, key_flag, *body_flags, *(_TOKEN_UPDATES if self.name == "token" else (_NO_MERGE,)))
        by_key = "-name=kubernetes" if self.key == "name" else '-id="$ID"'
        selection = "-name=web" if self.accepts_name else by_key
        return Group(
            usage,
            f"Manages ACL {plural}",
            {
                "list": Action(f"{usage} list [options]", f"Lists all {plural}", self.list_all, (*common, *self.list_flags)),
                "read": Action(
                    f"{usage} read [options]",
                    f"Shows {one}",
                    self.read,
                    (*common, key_flag, *(flag._replace(is_dispensable=True) for flag in name_flags), *read_flags),
                    examples=(selection,),
                ),
                "create": Action(
                    f"{usage} create [options]",
                    f"Creates {one}",
                    self.create,
                    (*common, *self.flags, *self.create_flags),
                    examples=(self.create_example,),
                ),
                "update": Action(
                    f"{usage} update [options]",
                    f"Updates the specified fields of {one}",
                    self.update,
                    update_flags,
                    examples=(f"{by_key} -description='For the shop'",),
                ),
                "delete": Action(
                    f"{usage} delete [options]",
                    f"Deletes {one}",
                    self.delete,
                    (*SERVER_FLAGS, FORMAT, *(flag._replace(refuses_repeat=True) for flag in (key_flag, *name_flags))),
                    examples=(selection,),
                ),
                **(more or {}),
            },
        )


def _has_flag(args: Arguments, flag: str) -> bool:
    """Return whether the command defines the flag `flag` or `<flag>-name`, such as `-policy-name` for `policy`."""
    return flag in args.values or f"{flag}-name" in args.values


def _contains(items: Sequence[Mapping[str, Any]], item: Mapping[str, Any]) -> bool:
    return any(all(present.get(name) == value for name, value in item.items()) for present in items)


_ID_HELP: Final = "ID or unique ID prefix."
_METADATA: Final = Flag("meta", FlagType.BOOL, "Show metadata, such as the content hash and Raft indexes.")
_NO_MERGE: Final = Flag("no-merge", FlagType.BOOL, "Replace all fields instead of merging with the existing values.")
_MERGE_FLAGS: Final = {
    "Policies": "merge-policies",
    "Roles": "merge-roles",
    "ServiceIdentities": "merge-service-identities",
    "NodeIdentities": "merge-node-identities",
}
_MERGING: Final = tuple(
    Flag(flag, FlagType.BOOL, f"Add the given {flag.removeprefix('merge-').replace('-', ' ')} to the existing ones.")
    for flag in _MERGE_FLAGS.values()
)
DESCRIPTION: Final = Flag("description", help="Human-readable description.")
_LINKS: Final = (
    Flag("policy-id", FlagType.LIST, "ID of a policy to attach. May be repeated."),
    Flag("policy-name", FlagType.LIST, "Name of a policy to attach. May be repeated."),
    Flag("service-identity", FlagType.LIST, "Service identity, as name or name:datacenter,... May be repeated."),
    Flag("node-identity", FlagType.LIST, "Node identity, as name:datacenter. May be repeated."),
    Flag("templated-policy", help="Name of a policy template, such as builtin/service."),
    Flag("templated-policy-file", help="HCL or JSON file containing policy templates and their variables."),
)
_ROLE_LINKS: Final = (
    Flag("role-id", FlagType.LIST, "ID of a role to attach. May be repeated."),
    Flag("role-name", FlagType.LIST, "Name of a role to attach. May be repeated."),
)
_VARIABLE: Final = Flag("var", FlagType.LIST, "Policy template variable, as name:value. May be repeated.")
_ACCESSOR_ID: Final = Flag("accessor-id", help="Same as -id.", same_as="id")


def _create_append_flag(flag: Flag) -> Flag:
    stem = flag.name.removesuffix("-id").removesuffix("-name").removesuffix("-file")
    replacing = tuple(other.name for other in (*_LINKS, *_ROLE_LINKS) if other.name.startswith(stem))
    return Flag(_APPEND + flag.name, flag.type, f"Like -{flag.name}, but keeps the existing ones.", excludes=replacing)


_TOKEN_UPDATES: Final = (
    _ACCESSOR_ID,
    *_MERGING,
    *map(_create_append_flag, (*_LINKS, *_ROLE_LINKS)),
    *(Flag(f"replace-{name}", help=f"Same as -{name}.", same_as=name) for name in ("templated-policy", "templated-policy-file")),
)
_LINK_FIELDS: Final[Mapping[str, tuple[str, _FieldReader]]] = {
    "Policies": ("policy", _link_reader("policies")),
    "ServiceIdentities": ("service-identity", _read_service_identities),
    "NodeIdentities": ("node-identity", _read_node_identities),
    "TemplatedPolicies": ("templated-policy", _read_templated_policies),
}

_TOKEN: Final = Resource(
    name="token",
    plural="tokens",
    create_example="-service-identity=web",
    flags=(DESCRIPTION, *_LINKS, *_ROLE_LINKS, _VARIABLE),
    create_flags=(
        Flag("accessor", help="UUID to use as the token's accessor ID."),
        Flag("secret", help="UUID to use as the token's secret ID."),
        Flag("local", FlagType.BOOL, "Create a local token, which is valid only in this datacenter."),
        Flag("expires-ttl", FlagType.DURATION, "Time until the token expires."),
    ),
    list_flags=(Flag("unused", FlagType.DURATION, "List only tokens that have not been used for this long, such as 30d."),),
    fields={
        "AccessorID": ("accessor", read_flag),
        "SecretID": ("secret", read_flag),
        "Description": ("description", read_flag),
        "Local": ("local", read_flag),
        "ExpirationTTL": ("expires-ttl", read_flag),
        "Roles": ("role", _link_reader("roles")),
        **_LINK_FIELDS,
    },
    format_object=format_token,
    format_list=lambda tokens, meta: "\n".join(line for token in tokens for line in format_listed_token(token, meta)),
    id_field="AccessorID",
)

_POLICY: Final = Resource(
    name="policy",
    plural="policies",
    create_example="-name=web -rules=@web.hcl",
    flags=(
        Flag("name", help="Name of the policy."),
        DESCRIPTION,
        Flag("rules", help="Policy rules as a string, @FILE, or - for stdin.", refuses_repeat=True),
        Flag("valid-datacenter", FlagType.LIST, "Datacenter in which the policy is valid. Default: all. May be repeated."),
    ),
    fields={
        "Name": ("name", read_flag),
        "Description": ("description", read_flag),
        "Rules": ("rules", _read_rules),
        "Datacenters": ("valid-datacenter", read_flag),
    },
    format_object=format_policy,
    format_list=lambda policies, meta: format_named_list(policies, "Name", format_listed_policy, meta),
    required=("name",),
    accepts_name=True,
)

_ROLE: Final = Resource(
    name="role",
    plural="roles",
    create_example="-name=web -policy-name=web",
    flags=(Flag("name", help="Name of the role."), DESCRIPTION, *_LINKS, _VARIABLE),
    fields={"Name": ("name", read_flag), "Description": ("description", read_flag), **_LINK_FIELDS},
    format_object=format_role,
    format_list=lambda roles, meta: format_named_list(roles, "Name", format_role, meta),
    required=("name",),
    accepts_name=True,
)

TOKEN: Final = _TOKEN.create_group(
    {
        "clone": Action(
            "acl token clone [options]",
            "Clones a token",
            _TOKEN.clone,
            (*SERVER_FLAGS, FORMAT, _METADATA, DESCRIPTION, Flag("id", help=_ID_HELP), _ACCESSOR_ID),
            examples=('-id="$ID"',),
        )
    },
    read_flags=(
        Flag("self", FlagType.BOOL, "Show the token used to make the request.", excludes=("id",)),
        Flag("expanded", FlagType.BOOL, "Show the rules of all policies that apply to the token."),
    ),
)
POLICY: Final = _POLICY.create_group()
ROLE: Final = _ROLE.create_group()
