"""`version`: versions of this binary and of the compatible Consul release."""

from typing import Final

from discovery import __version__
from discovery.base.release import COMPATIBLE_VERSION
from discovery.cli.action import Action
from discovery.cli.flags import Arguments, program_name
from discovery.cli.output import FORMAT, format_json, is_json

_PROTOCOL: Final = {"Default": 2, "Min": 2, "Max": 3}
_JSON_INDENT: Final = 3


def _show_version(args: Arguments) -> None:
    if is_json(args):
        document = {"Version": COMPATIBLE_VERSION, "Revision": __version__, "Prerelease": "", "RPC": _PROTOCOL}
        print(format_json(document, _JSON_INDENT))
        return
    if program_name() == "consul":
        print(f"Consul v{COMPATIBLE_VERSION}\nRevision {__version__} (discovery)")
    else:
        print(f"Discovery v{__version__}\nCompatible with Consul v{COMPATIBLE_VERSION}")
    print(
        f"Protocol {_PROTOCOL['Default']} spoken by default, understands {_PROTOCOL['Min']} to {_PROTOCOL['Max']} "
        f"(agent will automatically use protocol >{_PROTOCOL['Default']} when speaking to compatible agents)\n"
    )


VERSION: Final = Action(
    "version [options]",
    "Shows this binary's version and the Consul version it is compatible with",
    _show_version,
    (FORMAT,),
)
