"""Service definitions in files, for `services register` and `services deregister`.

The commands use all that the files declare, or nothing. A service without its check would count as healthy even if it is dead.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, cast

from discovery.base.identifiers import fold

from .decode import Settings
from .decoded_sources import decode_all
from .skipped_files import read_misnamed_files
from .sources.read import read_files
from .sources.tree import ConfigError, Position

type Definition = dict[str, Any]


def read_services(
    paths: Sequence[Path], warn: Callable[[str], object] = lambda text: None, *, with_checks: bool = True
) -> list[Definition]:
    """Return the service definitions of files and directories, as bodies of the HTTP API. Raise `ConfigError`.

    With `with_checks`, each `check` block outside a service becomes a part of its service, so that one request registers both.
    Other settings are only checked for their syntax and types. `warn` gets the parts of definitions that are left out.
    """
    services: list[Definition] = []
    checks: list[tuple[Definition, Position]] = []
    for path in paths:
        for misnamed, settings in read_misnamed_files((path,)):
            if _list_blocks(settings, "services") or _list_blocks(settings, "checks"):
                raise ConfigError(f"file {misnamed} has definitions, but its extension is not .hcl or .json. Rename it")
        count = len(services) + len(checks)
        for decoded in decode_all(read_files((path,), "", [])):
            for text in decoded.warnings:
                if text.startswith(("service", "'service", "check", "'check")):
                    warn(text)
            services += (service for service, _ in _list_blocks(decoded.settings, "services"))
            checks += _list_blocks(decoded.settings, "checks")
        if len(services) + len(checks) == count:
            raise ConfigError(f"{path} defines no service. Expected a service block in a file that ends in .hcl or .json")
    for check, position in checks if with_checks or not services else ():
        _add_check(services, check, position)
    return services


def _list_blocks(settings: Settings, key: str) -> list[tuple[Definition, Position]]:
    if key not in settings:
        return []
    return list(zip(cast(list[Definition], settings[key].value), settings[key].items, strict=True))


def _get_id(service: Definition) -> str:
    return str(service.get("ID") or service.get("Name", ""))


def _add_check(services: list[Definition], check: Definition, position: Position) -> None:
    """Add a check to its service. All checks keep the IDs that they would have in an agent's configuration."""
    owners = [service for service in services if fold(_get_id(service)) == fold(check.get("ServiceID", ""))]
    if not owners:
        # `services deregister` would not remove such a check, and a failing check of the node affects all of its services.
        raise ConfigError(
            f"the check at {position} does not belong to a service in these files. "
            "Set its service_id to one of them, or move it to the agent's configuration directory"
        )
    check_id = check.get("ID") or check.get("Name")
    added = {name: value for name, value in check.items() if name not in ("ID", "ServiceID")}
    for service in owners:
        present = [*filter(None, [service.get("Check")]), *service.get("Checks", ())]
        if len(present) == 1 and not present[0].get("CheckID"):
            # The agent numbers the IDs as soon as a service has two checks, but an application sends its heartbeats to this one.
            present[0]["CheckID"] = f"service:{_get_id(service)}"
        service["Checks"] = [*service.get("Checks", ()), added | ({"CheckID": check_id} if check_id else {})]
