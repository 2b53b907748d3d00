"""`acl why`, `acl denials` and `acl suggest`: the reasons for decisions, and the permissions that requests need."""

import re
import sys
from datetime import UTC, datetime
from typing import Any, Final

from discovery.acl.permissions import Access, Permission
from discovery.acl.suggest import suggest
from discovery.api_client.client import Params
from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag
from discovery.cli.output import FORMAT, format_lines, format_table, print_result

_PERMISSION: Final = re.compile(r"([a-z]+):(read|list|write)")
_DECISIONS_PATH: Final = "/v1/internal/acl/decisions"
_DENIED_EXIT_CODE: Final = 1
_ERROR_EXIT_CODE: Final = 2


# --- Why ------------------------------------------------------------------------------------------------------------


def _explain(args: Arguments) -> int:
    match = _PERMISSION.fullmatch(args.positional[0]) if args.positional else None
    if match is None or len(args.positional) > 2:
        raise CommandError("Expected RESOURCE:ACCESS and a name, such as: service:write web", _ERROR_EXIT_CODE)
    query = {"Resource": match[1], "Access": match[2], "Segment": "".join(args.positional[1:])}
    params: Params = {"explain": True, "accessor": args.text("accessor")}
    with error_context("Error explaining the decision", _ERROR_EXIT_CODE):
        (result,) = create_client(args).post("/v1/internal/acl/authorize", [query], params).json()
    print_result(args, _format_explanation(result["Explanation"]), result)
    return 0 if result["Explanation"]["Allow"] else _DENIED_EXIT_CODE


def _format_explanation(explanation: dict[str, Any]) -> str:
    lines = [f"{'Allowed' if explanation['Allow'] else 'Denied'}: {explanation['Summary']}"]
    if explanation.get("DecidedBy"):
        lines.append(f"   {_format_origin(explanation['DecidedBy'])}")
    if explanation.get("Overridden"):
        lines += ["Overridden:", *(f"   {_format_origin(rule)}: {rule['Reason']}" for rule in explanation["Overridden"])]
    if explanation.get("Grant"):
        lines += ["Grant it with:", f"   {explanation['Grant']}"]
    return format_lines(lines)


def _format_origin(rule: dict[str, Any]) -> str:
    line = f", line {rule['Line']}" if rule.get("Line") else ""
    role = f", through role {rule['Role']}" if rule.get("Role") else ""
    return f"{rule['Rule']} (in {rule['Policy']}{line}{role})"


# --- Denials and suggestions ----------------------------------------------------------------------------------------


def _list_denials(args: Arguments) -> None:
    with error_context("Error listing the denied requests"):
        decisions = create_client(args).get(_DECISIONS_PATH).json()
    denials = decisions["Refused"]
    _warn_about_missing(decisions)
    rows = [["Last", "Count", "Permission", "Name", "Token"]]
    for denial in denials:
        last = datetime.fromtimestamp(denial["Time"], UTC).strftime("%Y-%m-%d %H:%M:%S")
        permission = f"{denial['Resource']}:{denial['Access']}"
        rows.append([last, str(denial["Count"]), permission, denial["Name"], denial["AccessorID"]])
    print_result(args, format_table(rows) if denials else "No request has been denied.", denials)


def _suggest(args: Arguments) -> None:
    with error_context("Error suggesting a policy"):
        decisions = create_client(args).get(_DECISIONS_PATH, {"accessor": args.text("accessor")}).json()
    _warn_about_missing(decisions)
    if not decisions["Needed"]:
        raise CommandError('No requests are recorded for this token. Servers record them if acl.mode is "report".')
    rules = suggest(
        Permission(item["Resource"], Access[item["Access"].upper()], item["Name"], item.get("IsPrefix", False))
        for item in decisions["Needed"]
    )
    print_result(args, rules, {"Rules": rules})


def _warn_about_missing(decisions: dict[str, Any]) -> None:
    """Print a warning with the servers that did not respond, because their ACL decisions are missing from the result."""
    if decisions["Unreachable"]:
        print(f"Warning: these servers did not respond: {', '.join(decisions['Unreachable'])}", file=sys.stderr)


WHY: Final = Action(
    "acl why [options] RESOURCE:ACCESS [NAME]",
    "Explains whether a token has a permission",
    _explain,
    (*SERVER_FLAGS, FORMAT, Flag("accessor", help="Accessor ID of the token. Default: the token used to make the request.")),
    "The exit code is 0 if it has the permission, 1 if not, and 2 on error.",
    examples=("service:write web",),
)
DENIALS: Final = Action(
    "acl denials [options]",
    "Lists recently denied requests, grouped by missing permission",
    _list_denials,
    (*SERVER_FLAGS, FORMAT),
    "In report mode, these are the requests that would be denied.",
)
SUGGEST: Final = Action(
    "acl suggest [options]",
    "Suggests a policy based on the requests made with a token",
    _suggest,
    (*SERVER_FLAGS, FORMAT, Flag("accessor", help="Accessor ID of the token. Default: anonymous requests.")),
    "First run the agents in report mode for long enough to capture each application's normal traffic.",
    examples=('-accessor="$ACCESSOR_ID"',),
)
