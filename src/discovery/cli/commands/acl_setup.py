"""`acl bootstrap`, `init`, `reset`, `set-agent-token` and `translate-rules`."""

import sys
from pathlib import Path
from typing import Any, Final

from discovery.acl.identities import INITIAL_POLICIES
from discovery.api_client.acl_objects import edit_object
from discovery.api_client.client import Client, RequestError, StatusError
from discovery.api_client.replies import decode_reply
from discovery.base.error_texts import find_reset_index
from discovery.cli.acl_output import format_token
from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError, format_file_error
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, print_result
from discovery.cli.revocations import describe_copies, describe_remains, has_management_policy
from discovery.cli.values import read_text_value, require_arguments
from discovery.model.acl import AclRole, AclToken
from discovery.storage.files import atomic_write

_BOOTSTRAP_PATH: Final = "/v1/acl/bootstrap"
_BOOTSTRAP_ERROR: Final = "Failed ACL bootstrapping"
_RESET_FILE: Final = "acl-bootstrap-reset"
_ANONYMOUS_ACCESSOR: Final = "00000000-0000-0000-0000-000000000002"

_NOT_DELETED: Final = (
    'Tokens with other policies remain, including those with acl = "write", and so do auth methods and the local tokens of'
    " other datacenters.\n"
    "A secret in acl.tokens.initial_management that no leader has used yet becomes a management token when its server leads."
)
_ANONYMOUS_HAS_ALL: Final = (
    "Warning: requests without a token have all permissions, "
    "because the anonymous token has the policy global-management. That token"
    f" cannot be deleted: change its policies and roles with `acl token update -id={_ANONYMOUS_ACCESSOR}`."
)

_TOKEN_TYPES: Final = {
    "default": "default",
    "agent": "agent",
    "master": "agent_master",
    "agent_master": "agent_master",
    "recovery": "agent_recovery",
    "agent_recovery": "agent_recovery",
    "replication": "replication",
    "config_file_service_registration": "config_file_service_registration",
    "dns": "dns",
    "history": "history",
}
"""Name in the HTTP API for each kind of agent token. The key is the name that `acl set-agent-token` accepts."""


def _bootstrap(args: Arguments) -> None:
    body = None
    if args.positional:
        require_arguments(1, args.positional, "Missing FILE argument")
        source = args.positional[0]
        secret = read_text_value(source if source == "-" else f"@{source}").strip()
        if not secret:
            raise CommandError(f"{_BOOTSTRAP_ERROR}: {source} is empty, expected the secret of the token")
        body = {"BootstrapSecret": secret}
    with error_context(_BOOTSTRAP_ERROR):
        token = create_client(args).put(_BOOTSTRAP_PATH, body).json()
    print_result(args, "\n".join(format_token(token, False)), token)


# --- Init -----------------------------------------------------------------------------------------------------------


def _init(args: Arguments) -> None:
    client = create_client(args)
    tokens: dict[str, Any] = {}
    try:
        if not client.endpoint.token:
            with error_context(_BOOTSTRAP_ERROR):
                tokens["Management"] = client.put(_BOOTSTRAP_PATH).json()
            client = _authorize(client, tokens["Management"])
        with error_context("Error creating the tokens"):
            tokens["Agent"] = create_token(client, *INITIAL_POLICIES["agent"])
            tokens["DNS"] = create_token(client, *INITIAL_POLICIES["dns"])
            if args.flag("anonymous-read"):
                _allow_anonymous_reads(client)
    finally:
        # Printed even after a failure, because nothing can show the management token again.
        if tokens:
            print_result(args, _format_tokens(tokens), tokens)
    try:
        for slot, token in (("agent", tokens["Agent"]), ("dns", tokens["DNS"])):
            client.put(f"/v1/agent/token/{slot}", {"Token": token["SecretID"]})
    except RequestError as error:
        print(f"Warning: this agent does not use the tokens yet, add them to its configuration: {error}", file=sys.stderr)


def _allow_anonymous_reads(client: Client) -> None:
    """Attach the policy for DNS to the anonymous token, in addition to its other policies, and print a note about it."""
    path = f"/v1/acl/token/{_ANONYMOUS_ACCESSOR}"

    def add_policy(anonymous: dict[str, Any]) -> dict[str, Any]:
        others = [policy for policy in anonymous.get("Policies") or () if policy.get("Name") != "dns"]
        return {**anonymous, "Policies": [*others, {"Name": "dns"}]}

    edit_object(client, path, client.get(path).json(), add_policy)
    print('Added the policy "dns" to the anonymous token: requests without a token may read what DNS may read.', file=sys.stderr)


def _format_tokens(tokens: dict[str, Any]) -> str:
    lines = [f"{f'{name} token:':<19}{token['SecretID']}" for name, token in tokens.items()]
    if "DNS" in tokens:
        agent = tokens["Agent"]["SecretID"]
        dns = tokens["DNS"]["SecretID"]
        settings = f'acl {{\n  tokens {{\n    agent = "{agent}"\n    dns   = "{dns}"\n  }}\n}}'
        lines += ["", "Store the management token safely. Add the others to the configuration of every agent:", "", settings]
    return "\n".join(lines)


def _authorize(client: Client, token: dict[str, Any]) -> Client:
    return client.with_token(token["SecretID"])


def create_token(client: Client, policy: str, description: str, rules: str, **fields: str) -> dict[str, Any]:
    """Create and return a token that has the policy named `policy`. `fields` are additional fields of the token.

    The policy is created from `rules` if it does not exist. An existing policy keeps its own rules.
    """
    names = {item["Name"] for item in client.get("/v1/acl/policies").json()}
    if policy in names:
        print(f'The new token has the existing policy "{policy}". Check its rules with `acl policy read`.', file=sys.stderr)
    else:
        client.put("/v1/acl/policy", {"Name": policy, "Description": description, "Rules": rules})
    body = {"Description": description, "Policies": [{"Name": policy}], **fields}
    token: dict[str, Any] = client.put("/v1/acl/token", body).json()
    return token


# --- Reset ----------------------------------------------------------------------------------------------------------


def _reset(args: Arguments) -> None:
    if not args.text("data-dir"):
        raise CommandError("Must specify the -data-dir parameter")
    client = create_client(args)
    with error_context(_BOOTSTRAP_ERROR):
        token = _bootstrap_again(client, Path(args.text("data-dir")) / _RESET_FILE)
        client = _authorize(client, token)
        roles = {role.id for role in decode_reply(client.get("/v1/acl/roles"), list[AclRole]) if has_management_policy(role)}
        tokens = decode_reply(client.get("/v1/acl/tokens"), list[AclToken])
    listed = [item for item in tokens if item.accessor_id != token["AccessorID"]]
    with_policy = [item.accessor_id for item in listed if has_management_policy(item)]
    with_role = [item.accessor_id for item in listed if any(role.id in roles for role in item.roles or ())]
    others = [accessor for accessor in with_policy if accessor != _ANONYMOUS_ACCESSOR]
    notes = []
    lines = format_token(token, False)
    if args.flag("revoke"):
        with error_context("Error deleting a management token"):
            notes = [describe_remains(client), _NOT_DELETED]
            for accessor in others:
                client.delete(f"/v1/acl/token/{accessor}")
        notes.append(describe_copies(client, others))
        lines += [f"Deleted management token {accessor}" for accessor in others]
    elif others:
        lines += ["These management tokens remain valid. Delete them with -revoke or `acl token delete`:", *others]
    print_result(args, "\n".join(lines), {"Token": token, "OtherManagementTokens": others, "Revoked": args.flag("revoke")})
    if through_roles := [accessor for accessor in with_role if accessor not in (*others, _ANONYMOUS_ACCESSOR)]:
        notes += [
            "Warning: these tokens keep full permissions through a role. Delete them with `acl token delete`:",
            *through_roles,
        ]
    if _ANONYMOUS_ACCESSOR in (*with_policy, *with_role):
        notes.append(_ANONYMOUS_HAS_ALL)
    for note in filter(None, notes):
        print(note, file=sys.stderr)


def _bootstrap_again(client: Client, file: Path) -> dict[str, Any]:
    """Bootstrap the ACL system, and return the new token.

    If it was bootstrapped before, write the reset file `file`, which makes the leader allow one more bootstrap, and try again.
    """
    try:
        return dict(client.put(_BOOTSTRAP_PATH).json())
    except StatusError as error:
        index = find_reset_index(error.text)
        if error.status != 403 or index is None:
            raise
    try:
        atomic_write(file, index.encode(), 0o666)
    except OSError as error:
        raise CommandError(f"Error writing the reset file: {format_file_error('open', error)}") from None
    try:
        return dict(client.put(_BOOTSTRAP_PATH).json())
    except StatusError as error:
        if error.status != 403:
            raise
        leader = client.get("/v1/status/leader").json()
        raise CommandError(
            f"{_BOOTSTRAP_ERROR}: the leader did not find {file}. Run this command on the leader, {leader}, with its data_dir."
        ) from None
    finally:
        # While the file exists, any caller can get a management token.
        file.unlink(missing_ok=True)


# --- Tokens of the agent --------------------------------------------------------------------------------------------


def _set_agent_token(args: Arguments) -> None:
    require_arguments(
        2, args.positional, "Error! Missing TYPE and TOKEN arguments" if not args.positional else "Error! Missing TOKEN argument"
    )
    kind, token = args.positional
    if kind not in _TOKEN_TYPES:
        raise CommandError("Unknown token type")
    if args.text("datacenter"):
        print("Warning: -datacenter has no effect: the token is set at the agent that gets the request.", file=sys.stderr)
    with error_context(f'Failed to set ACL token "{kind}"'):
        create_client(args).put(f"/v1/agent/token/{_TOKEN_TYPES[kind]}", {"Token": token})
    print_result(args, f'ACL token "{kind}" set successfully', {"Type": kind})


# --- Rules before Consul 1.4 ----------------------------------------------------------------------------------------


def _translate_rules(args: Arguments) -> None:
    require_arguments(1, args.positional, "Error! Missing TRANSLATE argument")
    rules = read_text_value(args.positional[0])
    client = create_client(args)
    if args.flag("token-accessor") or args.flag("token-secret"):
        token = rules.strip()
        accessor = "self" if args.flag("token-secret") else token
        reader = client.with_token(token) if args.flag("token-secret") else client
        with error_context("Error reading token"):
            rules = str(reader.get(f"/v1/acl/token/{accessor}").json().get("Rules") or "")
    with error_context("Error translating rules"):
        translated = client.post("/v1/acl/rules/translate", rules.encode()).body.decode(errors="replace")
    print_result(args, translated, {"Rules": translated})


BOOTSTRAP: Final = Action(
    "acl bootstrap [options] [FILE]",
    "Creates the first management token",
    _bootstrap,
    (*SERVER_FLAGS, FORMAT),
    "A cluster can be bootstrapped only once. To choose the secret, pass a FILE containing a UUID, or - for stdin. By default, "
    "the secret is random.",
    examples=("", "management.token"),
)
INIT: Final = Action(
    "acl init [options]",
    "Creates the first management token and the tokens that all agents need",
    _init,
    (
        *SERVER_FLAGS,
        FORMAT,
        Flag("anonymous-read", FlagType.BOOL, "Allow anonymous requests to read nodes and services."),
    ),
    "If you pass a management token with -token, the command creates only the other tokens.",
    examples=("", "-anonymous-read"),
)
RESET: Final = Action(
    "acl reset [options]",
    "Creates a new management token if all others are lost",
    _reset,
    (
        *SERVER_FLAGS,
        FORMAT,
        Flag("data-dir", help="The leader's data directory (data_dir)."),
        Flag("revoke", FlagType.BOOL, "Delete all other management tokens."),
    ),
    "Run it on the leader, as a user with write access to its data directory.",
    examples=("-data-dir=/var/lib/discovery",),
)
SET_AGENT_TOKEN: Final = Action(
    "acl set-agent-token [options] TYPE TOKEN",
    "Sets a token that the agent uses for its own requests",
    _set_agent_token,
    (*SERVER_FLAGS, FORMAT),
    "TYPE is default, agent, recovery, replication, config_file_service_registration, dns or history.",
    examples=('agent "$AGENT_TOKEN"',),
)
TRANSLATE_RULES: Final = Action(
    "acl translate-rules [options] TRANSLATE",
    "Converts legacy (pre-1.4) Consul ACL rules to the current syntax",
    _translate_rules,
    (
        *SERVER_FLAGS,
        FORMAT,
        Flag(
            "token-accessor",
            FlagType.BOOL,
            "Treat TRANSLATE as the accessor ID of a legacy token.",
            excludes=("token-secret",),
        ),
        Flag("token-secret", FlagType.BOOL, "Treat TRANSLATE as the secret ID of a legacy token."),
    ),
    "TRANSLATE is the rules as a string, @FILE, or - for stdin.",
    examples=("@legacy.hcl",),
)
