"""`login`, `logout`, `acl auth-method` and `acl binding-rule`: tokens for credentials of other systems."""

import json
import sys
from pathlib import Path
from typing import Any, Final

from discovery.api_client.client import Client
from discovery.cli.acl_output import ROW_WIDTH, AclObject, format_metadata, format_named_list, format_rows
from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.commands.acl_objects import DESCRIPTION, Resource, read_flag
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError, format_file_error
from discovery.cli.flags import Arguments, Flag, FlagType, unavailable_flags
from discovery.cli.output import FORMAT, print_result
from discovery.cli.values import read_json_value, read_text, read_value
from discovery.storage.files import atomic_write

from .browser_login import log_in

_CALLBACK_ADDRESS: Final = "localhost:8550"


def _login(args: Arguments) -> None:
    for flag in ("method", "token-sink-file"):
        if not args.text(flag):
            raise CommandError(f"Missing required '-{flag}' flag")
    with error_context("Error logging in"):
        token = _log_in_with_browser(args) if args.text("type") == "oidc" else _log_in_with_file(args)
    _write_secret(Path(args.text("token-sink-file")), token["SecretID"])
    print_result(args, "", {name: value for name, value in token.items() if name != "SecretID"})


def _log_in_with_browser(args: Arguments) -> Any:
    if args.text("bearer-token-file"):
        raise CommandError("Cannot use '-bearer-token-file' with '-type=oidc'")
    address = args.text("oidc-callback-listen-addr") or _CALLBACK_ADDRESS
    return log_in(create_client(args), args.text("method"), args.pairs("meta"), address)


def _log_in_with_file(args: Arguments) -> Any:
    path = args.text("bearer-token-file")
    if not path:
        raise CommandError("Missing required '-bearer-token-file' flag")
    bearer = read_text(path, "Error").strip()
    if not bearer:
        raise CommandError(f"No bearer token found in {path}")
    body = {"AuthMethod": args.text("method"), "BearerToken": bearer, "Meta": args.pairs("meta")}
    return create_client(args).post("/v1/acl/login", body).json()


def _write_secret(path: Path, secret: str) -> None:
    """Write a file that only this user can read. Processes that read it see either the old secret or the new one."""
    try:
        atomic_write(path, secret.encode())
    except OSError as error:
        raise CommandError(f"Error writing token to file sink: {format_file_error('open', error)}") from None


def _logout(args: Arguments) -> None:
    with error_context("Error destroying token"):
        create_client(args).post("/v1/acl/logout")
    print_result(args, "", {})


_NO_AWS: Final = "the aws-iam auth method is not supported"
LOGIN: Final = Action(
    "login [options]",
    "Exchanges credentials from an auth method for a token",
    _login,
    (
        *SERVER_FLAGS,
        FORMAT,
        Flag("method", help="Name of the auth method."),
        Flag("bearer-token-file", help="File containing the credentials, such as a JWT."),
        Flag("token-sink-file", help="File to write the new token's secret ID to."),
        Flag("meta", FlagType.PAIRS, "Metadata to add to the token's description. May be repeated."),
        Flag("type", help="Auth method type. Required only for oidc, which logs in through a browser."),
        Flag(
            "oidc-callback-listen-addr", help=f"Address to listen on for the OIDC browser callback. Default: {_CALLBACK_ADDRESS}."
        ),
        *unavailable_flags(_NO_AWS, "aws-auto-bearer-token", "aws-include-entity", type=FlagType.BOOL),
        *unavailable_flags(_NO_AWS, "aws-sts-endpoint", "aws-region", "aws-server-id-header-value"),
        *unavailable_flags(_NO_AWS, "aws-access-key-id", "aws-secret-access-key", "aws-session-token"),
    ),
    "`logout` deletes the token.",
    examples=(
        "-method=kubernetes -bearer-token-file=jwt -token-sink-file=app.token",
        "-type=oidc -method=sso -token-sink-file=my.token",
    ),
)
LOGOUT: Final = Action(
    "logout [options]",
    "Deletes a token created by `login`",
    _logout,
    (*SERVER_FLAGS, FORMAT),
    "Specify the token with -token-file.",
    examples=("-token-file=app.token",),
)


def _format_auth_method(method: AclObject, with_metadata: bool) -> list[str]:
    rows: dict[str, object] = {"Name": method["Name"], "Type": method["Type"]}
    fields = ("DisplayName", "Description", "TokenLocality", "MaxTokenTTL")
    # Consul shows the description even if it is empty.
    rows |= {name: method.get(name, "") for name in fields if name == "Description" or method.get(name) not in (None, "", "0s")}
    config = json.dumps(method.get("Config"), indent=2, ensure_ascii=False, sort_keys=True)
    return [*format_rows(ROW_WIDTH + 1, {**rows, **format_metadata(method, with_metadata)}), "Config:", config]


def _format_binding_rule(rule: AclObject, with_metadata: bool) -> list[str]:
    fields = ("ID", "AuthMethod", "Description", "BindType", "BindName", "Selector")
    rows = {name: rule.get(name, "") for name in fields}
    return [*format_rows(ROW_WIDTH, {**rows, **format_metadata(rule, with_metadata)}), ""]


def _format_listed_auth_method(method: AclObject, with_metadata: bool) -> list[str]:
    fields = ("Type", "DisplayName", "Description")
    return format_rows(ROW_WIDTH, {**{name: method.get(name, "") for name in fields}, **format_metadata(method, with_metadata)})


def _read_lifetime(args: Arguments, flag: str, client: Client) -> object:
    """Return the lifetime of login tokens. Warn if a new auth method has none."""
    if flag not in args.explicit and "type" in args.values:
        print(f"Warning: without -{flag}, the tokens of this auth method never expire.", file=sys.stderr)
    return read_flag(args, flag, client)


def _read_config(args: Arguments, flag: str, _: Client) -> object:
    """Return the settings of an auth method, from JSON or from the flags for Kubernetes."""
    kubernetes = {
        "Host": args.text("kubernetes-host") or None,
        "CACert": read_value(args.text("kubernetes-ca-cert")).decode(errors="replace") or None,
        "ServiceAccountJWT": args.text("kubernetes-service-account-jwt") or None,
    }
    given = {name: value for name, value in kubernetes.items() if value is not None}
    document = read_json_value(args.text(flag)) if args.text(flag) else {}
    if not isinstance(document, dict):
        raise CommandError(f"Error parsing JSON for '-{flag}': expected an object in braces")
    return {**document, **given} if args.text(flag) or given else None


AUTH_METHOD: Final = Resource(
    name="auth-method",
    plural="auth-methods",
    create_example="-name=ci -type=jwt -config=@ci.json",
    flags=(
        Flag("name", help="Name of the auth method."),
        DESCRIPTION,
        Flag("display-name", help="Name to display in user interfaces."),
        Flag("max-token-ttl", FlagType.DURATION, "Lifetime of tokens created by the auth method."),
        Flag("token-locality", help="Scope of the created tokens: local (this datacenter only) or global."),
        Flag("config", help="Auth method configuration in JSON, as a string, @FILE, or - for stdin."),
        Flag("kubernetes-host", help="Address of the Kubernetes API server."),
        Flag("kubernetes-ca-cert", help="PEM-encoded CA certificate for the Kubernetes API, as a string, @FILE, or - for stdin."),
        Flag("kubernetes-service-account-jwt", help="Token for requests to the Kubernetes API."),
    ),
    create_flags=(Flag("type", help="Auth method type: jwt, kubernetes or oidc."),),
    fields={
        "Name": ("name", read_flag),
        "Type": ("type", read_flag),
        "Description": ("description", read_flag),
        "DisplayName": ("display-name", read_flag),
        "MaxTokenTTL": ("max-token-ttl", _read_lifetime),
        "TokenLocality": ("token-locality", read_flag),
        "Config": ("config", _read_config),
    },
    format_object=_format_auth_method,
    format_list=lambda methods, meta: format_named_list(methods, "Name", _format_listed_auth_method, meta),
    key="name",
    required=("name", "type"),
).create_group()

BINDING_RULE: Final = Resource(
    name="binding-rule",
    plural="binding-rules",
    create_example="-method=ci -bind-type=service -bind-name=web",
    flags=(
        DESCRIPTION,
        Flag("selector", help="Expression to match against a login's identity attributes. Default: all.", refuses_repeat=True),
        Flag("bind-type", help="Type of binding: service, node, role, policy or templated-policy."),
        Flag("bind-name", help="Name to bind to. It can interpolate attributes, such as ${serviceaccount.name}."),
        Flag("bind-vars", FlagType.PAIRS, "Policy template variable, such as name=${value.team}. May be repeated."),
    ),
    create_flags=(Flag("method", help="Name of the auth method."),),
    list_flags=(Flag("method", help="List only the rules for this auth method."),),
    fields={
        "AuthMethod": ("method", read_flag),
        "Description": ("description", read_flag),
        "Selector": ("selector", read_flag),
        "BindType": ("bind-type", read_flag),
        "BindName": ("bind-name", read_flag),
        "BindVars": ("bind-vars", read_flag),
    },
    format_object=_format_binding_rule,
    format_list=lambda rules, meta: format_named_list(rules, "ID", _format_binding_rule, meta),
    required=("method", "bind-type", "bind-name"),
).create_group()
