"""`peering` and `services export`."""

from typing import Any, Final

from discovery.cli.action import Action, Group
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError, UsageError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, escape_unprintable, format_table, print_result


def _require(args: Arguments, flag: str) -> str:
    if not (value := args.text(flag)):
        raise UsageError(f"Missing the required -{flag} flag")
    return value


def _build_path(name: str) -> str:
    """Return the path of a peering. Servers ignore the case of its name, so capitals avoid the paths of other endpoints."""
    return f"/v1/peering/{name.upper() if name in ('token', 'establish') else name}"


def _generate_token(args: Arguments) -> None:
    name = _require(args, "name")
    addresses = args.text("server-external-addresses")
    body = {"PeerName": name, "Meta": args.pairs("meta"), "ServerExternalAddresses": addresses.split(",") if addresses else None}
    with error_context(f"Error generating peering token for {name}"):
        reply = create_client(args).post("/v1/peering/token", body).json()
    print_result(args, reply["PeeringToken"], reply)


def _establish(args: Arguments) -> None:
    name = _require(args, "name")
    body = {"PeerName": name, "PeeringToken": _require(args, "peering-token"), "Meta": args.pairs("meta")}
    with error_context(f"Error establishing peering for {name}"):
        create_client(args).post("/v1/peering/establish", body)
    print_result(args, f"Successfully established peering connection with {name}", {"Name": name})


def _read(args: Arguments) -> None:
    name = _require(args, "name")
    with error_context("Error reading peering"):
        response = create_client(args).get(_build_path(name), accept=(200, 404))
        if response.status == 404:
            raise CommandError(f"No peering with name {name} found.")
        peering = response.json()
    print_result(args, "\n".join(map(escape_unprintable, _describe(peering))), peering)


def _describe(peering: dict[str, Any]) -> list[str]:
    def format_rows(width: int, rows: dict[str, object]) -> list[str]:
        return [f"{name + ':':{width}}{value}".rstrip() for name, value in rows.items()]

    def format_items(heading: str, items: list[str]) -> list[str]:
        return [f"{heading}:", *(f"    {item}" for item in items)] if items else []

    status = peering["StreamStatus"]
    peer = {"ID": peering.get("PeerID", ""), "Server Name": peering.get("PeerServerName", "")}
    times = {f"Last {name}": status[f"Last{name}"] or "<nil>" for name in ("Heartbeat", "Send", "Receive")}
    return [
        *format_rows(14, {name: peering[name] for name in ("Name", "ID", "State", "Error") if name in peering}),
        *format_items("Meta", _list_meta(peering)),
        "",
        *format_rows(23, {f"Peer {name}": value for name, value in peer.items()}),
        *format_rows(23, {"Peer CA Pems": len(peering.get("PeerCAPems") or ())}),
        *format_items("Peer Server Addresses", peering.get("PeerServerAddresses") or []),
        "",
        *format_rows(19, {f"{name} Services": _count(peering, name) for name in ("Imported", "Exported")}),
        "",
        *format_rows(19, times | ({"Last Contact": peering["LastContact"]} if "LastContact" in peering else {})),
        "",
        *format_rows(14, {f"{name} Index": peering[f"{name}Index"] for name in ("Create", "Modify")}),
    ]


def _list_meta(peering: dict[str, Any]) -> list[str]:
    return [f"{key}={value}" for key, value in sorted((peering.get("Meta") or {}).items())]


def _count(peering: dict[str, Any], direction: str) -> str:
    return str(len(peering["StreamStatus"][f"{direction}Services"] or ()))


def _list(args: Arguments) -> None:
    with error_context("Error listing peerings"):
        peerings = create_client(args).get("/v1/peerings").json()
    rows = [
        (each["Name"], each["State"], _count(each, "Imported"), _count(each, "Exported"), ",".join(_list_meta(each)))
        for each in peerings
    ]
    table = format_table([("Name", "State", "Imported Svcs", "Exported Svcs", "Meta"), *rows])
    print_result(args, table if rows else "There are no peering connections.", peerings)


def _delete(args: Arguments) -> None:
    name = _require(args, "name")
    with error_context(f"Error deleting peering for {name}"):
        create_client(args).delete(_build_path(name))
    print_result(args, f"Successfully submitted peering connection, {name}, for deletion", {"Name": name})


def _export(args: Arguments) -> None:
    name = _require(args, "name")
    peers = _require(args, "consumer-peers")
    if "" in peers.split(","):
        raise UsageError('Invalid peer ""')
    client = create_client(args)
    with error_context("Error reading config entry exported-services/default"):
        response = client.get("/v1/config/exported-services/default", accept=(200, 404))
        entry: dict[str, Any] = response.json() if response.status == 200 else {"Kind": "exported-services", "Name": "default"}
    services = entry["Services"] = entry.get("Services") or []
    if (service := next((each for each in services if each["Name"] == name), None)) is None:
        services.append(service := {"Name": name, "Consumers": []})
    known = {consumer.get("Peer") for consumer in service["Consumers"]}
    service["Consumers"] += ({"Peer": peer} for peer in dict.fromkeys(peers.split(",")) if peer not in known)
    with error_context("Error writing config entry"):
        if not client.put("/v1/config", entry, {"cas": str(entry.get("ModifyIndex", 0))}).json():
            raise CommandError("Config entry was changed during update. Please try again")
    print_result(args, f'Successfully exported service "{name}" to cluster peers "{peers}"', service)


_COMMON: Final = (*SERVER_FLAGS, FORMAT)
_NAME: Final = Flag("name", help="Local name for the peer cluster.")
_META: Final = Flag("meta", FlagType.PAIRS, "Metadata to set on the peering. May be repeated.")

PEERING: Final = Group(
    "peering",
    "Manages peerings, which let clusters share services",
    {
        "generate-token": Action(
            "peering generate-token [options] -name=NAME",
            "Generates a token that another cluster can use to peer with this one",
            _generate_token,
            (
                *_COMMON,
                _NAME,
                _META,
                Flag(
                    "server-external-addresses",
                    help="Comma-separated host:port addresses for the other cluster to dial instead of the server addresses.",
                ),
            ),
            "The token is a secret and can be used only once. Generating a new token for the same name replaces it.",
            examples=("-name=west",),
        ),
        "establish": Action(
            "peering establish [options] -name=NAME -peering-token=TOKEN",
            "Establishes a peering using another cluster's peering token",
            _establish,
            (
                *_COMMON,
                _NAME,
                _META,
                Flag("peering-token", help="Token from running `peering generate-token` on the other cluster."),
            ),
            examples=("-name=east -peering-token=eyJDQSI6",),
        ),
        "read": Action(
            "peering read [options] -name=NAME", "Shows a peering", _read, (*_COMMON, _NAME), examples=("-name=west",)
        ),
        "list": Action("peering list [options]", "Lists all peerings", _list, _COMMON, examples=("-format=json",)),
        "delete": Action(
            "peering delete [options] -name=NAME",
            "Deletes a peering",
            _delete,
            (*_COMMON, _NAME),
            "Both clusters remove the services they imported from each other.",
            examples=("-name=west",),
        ),
    },
)

EXPORT: Final = Action(
    "services export [options] -name=NAME -consumer-peers=PEERS",
    "Shares a service with peered clusters",
    _export,
    (
        *_COMMON,
        Flag("name", help="Name of the service, or * for all services."),
        Flag("consumer-peers", help="Comma-separated peer names."),
    ),
    "It adds the peers to the exported-services config entry. To stop exporting the service, edit that entry.",
    examples=("-name=api -consumer-peers=west",),
)
