"""`operator replication`: shows a secondary datacenter's replication, and allows it to follow a new primary datacenter."""

import sys
from typing import Any, Final

from discovery.cli.action import Action, Group
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.flags import Arguments
from discovery.cli.output import FORMAT, format_table, print_result
from discovery.model.rpc.datacenter_replication import MAX_LAG_SECONDS

REPLICATION_PATH: Final = "/v1/operator/replication"


def advise_consent(primary: str) -> str:
    """Return advice for the operator of a secondary datacenter whose replication has stopped because the primary was replaced."""
    return (
        f"If {primary} has lost its data, restore a backup there, which loses later changes. Or run "
        f'"discovery operator replication accept-primary", which deletes the ACLs, intentions and config entries that {primary} '
        "does not have. Until then, no new denial or revocation arrives here."
    )


def has_problem(replication: dict[str, Any]) -> bool:
    return bool(replication["Error"] or replication["LagSeconds"] > MAX_LAG_SECONDS)


def _show_status(args: Arguments) -> int:
    with error_context("Error reading the state of the replication"):
        report = create_client(args).get(REPLICATION_PATH).json()
    primary = report["PrimaryDatacenter"]
    replications = report["Replications"]
    if not primary:
        print_result(args, "This is the primary datacenter. It copies nothing.", report)
        return 0
    is_replaced = report["IsPrimaryReplaced"]
    rows = [[each["Kind"], f"{each['LagSeconds']}s", "stopped" if is_replaced else each["Error"]] for each in replications]
    print_result(args, f"Primary datacenter: {primary}\n\n{format_table([['Kind', 'Lag', 'Error'], *rows])}", report)
    if is_replaced:
        print(f"{primary} is a different or empty cluster. {advise_consent(primary)}", file=sys.stderr)
    return 2 if is_replaced or any(map(has_problem, replications)) else 0


def _accept_primary(args: Arguments) -> None:
    with error_context("Error accepting the primary datacenter"):
        create_client(args).put(f"{REPLICATION_PATH}/accept-primary")
    print('The data of the primary datacenter now replaces the copies. Check it with "discovery operator replication status".')


REPLICATION: Final = Group(
    "operator replication",
    "Shows and resumes replication from the primary datacenter",
    {
        "status": Action(
            "operator replication status [options]",
            "Shows the lag and any error for each type of replication",
            _show_status,
            (*SERVER_FLAGS, FORMAT),
            "The exit code is 2 if any replication is failing or is more than five minutes behind.",
        ),
        "accept-primary": Action(
            "operator replication accept-primary [options]",
            "Lets a secondary datacenter replicate from a new or rebuilt primary datacenter",
            _accept_primary,
            SERVER_FLAGS,
            "This deletes the policies, roles, global tokens, intentions and config entries that the primary datacenter does "
            'not have, including deny rules. Run "discovery snapshot save" first. Requires operator:write and acl:write, or '
            "a management token from the new primary datacenter.",
        ),
    },
)
