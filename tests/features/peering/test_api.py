"""Tokens, establishment, reads and deletion through the HTTP API and the commands of whole agents."""

import base64
import json
import urllib.request
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest

from discovery.features.peering.token import Token, decode_token, encode_token
from discovery.state.snapshot import read_rows
from discovery.wire.archive import read_state
from tests.features.mesh.fields.paths import list_marks
from tests.framework.agents import HTTP_PORT, Agent, running
from tests.framework.command_line import run
from tests.framework.schema import SCHEMA
from tests.framework.waiting import until

from .clusters import GRPC_TLS_PORT, Pair, Side, create_token, establish, run_sides

SETTINGS = """-hcl=audit { enabled = true } history { retention = "1d" } log_level = "TRACE"
telemetry { prometheus_retention_time = "1m" disable_hostname = true }"""
FOREIGN = Token(ca=["x"], server_addresses=["127.0.0.1:1"], server_name="server", peer_id="1", establishment_secret="hidden")


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    """Start two peered clusters with TLS and ACLs. The requests go through their client agents."""
    with run_sides(tmp_path_factory.mktemp("api"), "west", "east", clients=1, is_secure=True, flags=[SETTINGS]) as (west, east):
        establish(west, east)
        yield Pair(west, east)


def send(side: Side, method: str, path: str, body: object = None) -> tuple[int, str]:
    status, _, data = side.agent.status_of(method, side.with_token(path), body)
    return status, data.decode()


def command(side: Side, *arguments: str, code: int = 0) -> str:
    result = run(*arguments, address=f"{side.agent.address}:{HTTP_PORT}", variables={"CONSUL_HTTP_TOKEN": side.token})
    assert result.code == code, result.err
    return result.err if code else result.out


def test_token_has_the_form_of_consuls(pair: Pair) -> None:
    text = command(pair.west, "peering", "generate-token", "-name=form", "-meta=a=b", "-server-external-addresses=lb:1,[::1]:2")
    token, roots = json.loads(base64.b64decode(text)), pair.west.http("GET", "connect/ca/roots")
    peering = pair.west.read_peering("form")
    assert token | {"EstablishmentSecret": len(token["EstablishmentSecret"])} == {
        "CA": [root["RootCert"] for root in roots["Roots"]],
        "ManualServerAddresses": ["lb:1", "[::1]:2"],
        "ServerAddresses": [f"{pair.west.cluster.servers[0].address}:{GRPC_TLS_PORT}"],
        "ServerName": f"server.west.peering.{roots['TrustDomain']}",
        "PeerID": peering["ID"],
        "EstablishmentSecret": 36,
        "Remote": {"Partition": "", "Datacenter": "west"},
    }
    assert (peering["State"], peering["Meta"]) == ("PENDING", {"a": "b"})
    body = {"PeerName": "form", "ServerExternalAddresses": ["lb"]}
    assert (
        "expected host:port"
        in pair.west.agent.exchange("POST", pair.west.with_token("peering/token"), body)[1]["X-Discovery-Warning"]
    )
    command(pair.west, "peering", "delete", "-name=form")
    assert "No peering with name form found." in command(pair.west, "peering", "read", "-name=form", code=1)


@pytest.mark.parametrize(
    ("path", "body", "text"),
    [
        ("token", {"PeerName": "a\n"}, "is not a valid peer name"),
        ("token", {"PeerName": "a", "Meta": {"consul-a": ""}}, "meta tags failed validation"),
        ("token", {"PeerName": "a", "Partition": "team"}, "artition"),
        ("establish", {"PeerName": "east", "PeeringToken": encode_token(FOREIGN)}, "has generated a token"),
        ("establish", {"PeerName": "a", "PeeringToken": encode_token(Token())}, "value is empty"),
        *(("establish", {"PeerName": "a", "PeeringToken": each}, "failed to decode") for each in ("é", "W10=", "/w==")),
    ],
)
def test_invalid_request_creates_no_peering(pair: Pair, path: str, body: dict[str, Any], text: str) -> None:
    status, error = send(pair.west, "POST", f"peering/{path}", body)
    assert (status, text in error, send(pair.west, "GET", "peering/a")[0]) == (400, True, 404), error


def test_token_works_once_and_a_refusal_disturbs_no_stream(pair: Pair) -> None:
    west, east = pair
    replaced, latest = create_token(west, "east"), create_token(west, "east")
    status, error = send(west, "POST", "peering/establish", {"PeerName": "own", "PeeringToken": latest})
    assert (status, "within the same cluster" in error) == (400, True)
    for token, expected in ((replaced, 403), (latest, 200), (latest, 403)):
        status, error = send(east, "POST", "peering/establish", {"PeerName": "west", "PeeringToken": token})
        assert (status, "a new peering token must be generated" in error) == (expected, expected == 403)
        west.register(name := f"after-{token == latest}-{status}".lower())
        west.export("east", name)
        east.wait_for_health("west", name, {"n1": "passing"})
    west.export("east")


def test_failed_establishment_stays_pending_and_names_the_address(pair: Pair) -> None:
    error = command(pair.east, "peering", "establish", "-name=far", f"-peering-token={encode_token(FOREIGN)}", code=1)
    assert ('"127.0.0.1:1"' in error, "hidden" in error, pair.east.read_peering("far")["State"]) == (True, False, "PENDING")
    assert [send(pair.east, "DELETE", "peering/far") for _ in range(2)] == [(200, "")] * 2


@pytest.mark.effect_of(*list_marks("exported-services/Services.Name", "exported-services/Services.Consumers.Peer"))
def test_exports_appear_in_commands_replies_and_metrics(pair: Pair) -> None:
    west, east = pair
    west.export("other", "api", "private")
    for name in ("api", "db", "private"):
        west.register(name)
    for name in ("api", "db", "db"):
        command(west, "services", "export", f"-name={name}", "-consumer-peers=east")
    consumers = [len(each["Consumers"]) for each in west.http("GET", "config/exported-services/default")["Services"]]
    assert consumers == [2, 1, 1]
    assert [each["Name"] for each in west.http("GET", "internal/ui/exported-services?peer=east")] == ["api", "db"]
    until(lambda: east.read_peering("west")["StreamStatus"]["ImportedServices"] == ["api", "db"], "the list")
    east.wait_for_health("west", "db", {"n1": "passing"})
    assert command(east, "peering", "list").splitlines()[1].split() == ["west", "ACTIVE", "2", "0"]
    shown = command(west, "peering", "read", "-name=east")
    assert ("Exported Services: 2" in shown, "Last Send:         20" in shown) == (True, True), shown
    labels = f'{{peer_id="{west.read_peering("east")["ID"]}",peer_name="east"}}'
    text = west.cluster.servers[0].http("GET", west.with_token("agent/metrics?format=prometheus")).decode()
    assert {f"consul_peering_healthy{labels} 1.0", f"consul_peering_exported_services{labels} 2.0"} <= set(text.splitlines())
    west.export("east")


@pytest.mark.effect_of(*list_marks(*(f"exported-services/Services.{path}" for path in ("Namespace", "Consumers.Partition"))))
@pytest.mark.effect_of(*list_marks("exported-services/Services.Consumers.SamenessGroup"))
def test_writer_is_told_about_exports_that_need_enterprise(pair: Pair) -> None:
    services = [{"Name": "api", "Namespace": "team", "Consumers": [{"Partition": "east"}, {"SamenessGroup": "east"}]}]
    entry = {"Kind": "exported-services", "Name": "default", "Services": services}
    request = urllib.request.Request(
        f"http://{pair.west.agent.address}:{HTTP_PORT}{pair.west.with_token('config')}", json.dumps(entry).encode(), method="PUT"
    )
    with urllib.request.urlopen(request) as response:
        warnings = " ".join(response.headers.get_all("X-Discovery-Warning"))
    assert [field in warnings for field in ("Namespace", "Partition", "SamenessGroup")] == [True] * 3
    assert pair.west.http("GET", "internal/ui/exported-services?peer=east") == []
    pair.west.export("east")


@pytest.mark.parametrize("peer", ["east", "East"])
def test_writer_is_told_about_a_peer_name_that_no_peering_can_have(pair: Pair, peer: str) -> None:
    url = f"http://{pair.west.agent.address}:{HTTP_PORT}{pair.west.with_token('config')}"
    for entry in (
        {"Kind": "exported-services", "Name": "default", "Services": [{"Name": "api", "Consumers": [{"Peer": peer}]}]},
        {"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "*", "Peer": peer, "Action": "deny"}]},
    ):
        with urllib.request.urlopen(urllib.request.Request(url, json.dumps(entry).encode(), method="PUT")) as response:
            warnings = " ".join(response.headers.get_all("X-Discovery-Warning") or ())
        pair.west.http("DELETE", f"config/{entry['Kind']}/{entry['Name']}")
        assert ("lower case" in warnings) == (peer == "East")


@pytest.mark.parametrize("name", ["token", "establish"])
def test_commands_reach_a_peering_with_the_name_of_an_endpoint(pair: Pair, name: str) -> None:
    create_token(pair.west, name)
    assert command(pair.west, "peering", "read", f"-name={name}").split()[:2] == ["Name:", name]
    command(pair.west, "peering", "delete", f"-name={name}")
    assert name not in [each["Name"] for each in pair.west.http("GET", "peerings")]


def list_secrets(side: Side) -> set[str]:
    batches = read_rows(SCHEMA, read_state(BytesIO(side.agent.exchange("GET", side.with_token("snapshot"))[2])))
    rows = [row for name, rows in batches if name == "peering_secrets" for row in rows]
    return {secret for row in rows for secret in (row.establishment, row.pending, row.active) if secret}


def test_secrets_appear_only_in_the_token_and_the_backup(pair: Pair) -> None:
    west, east = pair
    secrets, texts = list_secrets(west), []
    token = create_token(west, "east")
    secrets |= {token[-300:], decode_token(token).establishment_secret}
    # The own cluster, an invalid name, a wrong type, a corrupt token, success, and a used token.
    for side, name, sent in (
        *((west, "own", token), (east, "A", token), (east, "west", [token]), (east, "west", f"{token}!")),
        *((east, "west", token), (east, "west", token)),
    ):
        texts.append(send(side, "POST", "peering/establish", {"PeerName": name, "PeeringToken": sent})[1])
    assert list_secrets(east) - secrets, "the new stream secret"
    secrets |= list_secrets(east)
    for side, peer in ((west, "east"), (east, "west")):
        side.wait_for_state(peer, "ACTIVE")
        for agent in side.cluster.agents:
            paths = ("peerings", "agent/self", "agent/metrics", "history/catalog", "history/objects", "internal/ui/changes")
            texts += (agent.exchange("GET", side.with_token(path))[2].decode() for path in paths)
            files = [file for file in agent.data_dir.rglob("*") if file.is_file() and "raft" not in file.parts]
            texts += (agent.log(), *(file.read_bytes().decode(errors="replace") for file in files))
    assert any('"endpoint":"/v1/peering/establish?' in text for text in texts), "the audit log"
    assert [text[:200] for text in texts if any(secret in text for secret in secrets)] == []


def test_terminated_peering_is_established_again_in_both_roles(tmp_path: Path) -> None:
    with run_sides(tmp_path, "west", "east") as (west, east):
        west.register("api")
        west.export("east", "api")
        for deleting, other in ((west, east), (east, west), (west, east)):
            establish(west, east)
            east.wait_for_health("west", "api", {"n1": "passing"})
            deleting.http("DELETE", f"peering/{other.name}")
            other.wait_for_state(deleting.name, "TERMINATED")
            assert (deleting.http("GET", "peerings"), east.read_health("west", "api")) == ([], {})


def test_secondary_datacenter_has_its_own_peerings_and_exports(tmp_path: Path) -> None:
    primary = Side(tmp_path, "north", clients=1)
    flags = ['-hcl=primary_datacenter = "north"', f"-retry-join-wan={primary.cluster.servers[0].address}"]
    west, east = Side(tmp_path, "west", flags=flags), Side(tmp_path, "east")
    with running(primary.cluster), running(west.cluster), running(east.cluster):
        establish(west, east)
        for side in (west, primary):
            side.register("api", node=side.name)
            side.register(side.name)
            side.export("east", "api", side.name)
        until(lambda: east.read_peering("west")["StreamStatus"]["ImportedServices"] == ["api", "west"], "the list")
        east.wait_for_health("west", "api", {"west": "passing"})
        assert (primary.http("GET", "peerings"), len(primary.http("GET", "peerings?dc=west"))) == ([], 1)

        # A read with `dc` gets the imports of that datacenter.
        east.register("api", node="east")
        east.export("west", "api")
        west.wait_for_health("east", "api", {"east": "passing"})
        for option in ("", "&stale", "&cached", "&index=1&wait=1s") * 2:
            for query, expected in (("dc=west&peer=east", ["east"]), ("dc=west", ["west"]), ("peer=east", []), ("", ["north"])):
                instances = primary.http("GET", f"health/service/api?{query}{option}")
                assert [each["Node"]["Node"] for each in instances] == expected, (query, option)
        assert west.http("GET", "catalog/service/api?dc=north&peer=east") == []


def test_followers_show_the_peering_that_a_backup_brings_back(tmp_path: Path) -> None:
    west, east = Side(tmp_path, "west"), Side(tmp_path, "east", servers=3)

    def all_show(state: str) -> bool:
        peerings = [server.http("GET", "/v1/peering/west?stale") for server in east.cluster.servers]
        return all((each["State"], each["StreamStatus"]["ImportedServices"]) == (state, ["api"]) for each in peerings)

    with running(west.cluster), running(east.cluster):
        establish(west, east)
        west.register("api")
        west.export("east", "api")
        east.wait_for_health("west", "api", {"n1": "passing"})
        until(lambda: all_show("ACTIVE"), "an active peering on all servers")
        backup = east.agent.exchange("GET", "/v1/snapshot")[2]
        west.agent.kill()
        east.http("DELETE", "peering/west")
        east.http("PUT", "snapshot", backup)
        until(lambda: all_show("FAILING"), "a failing peering on all servers")
        assert east.read_health("west", "api") == {"n1": "passing"}
        west.cluster.servers[0].start()
        until(lambda: all_show("ACTIVE"), "a stream with the restored secret", 60)


def test_restore_warns_that_a_revoked_token_works_again(tmp_path: Path) -> None:
    without, older = str(tmp_path / "without.snap"), str(tmp_path / "older.snap")
    with run_sides(tmp_path, "west", "east") as (west, east):

        def restore(file: str) -> str:
            result = run("snapshot", "restore", file, address=f"{west.agent.address}:{HTTP_PORT}")
            assert result.code == 0, result.err
            return result.err

        def use(token: str) -> int:
            return send(east, "POST", "peering/establish", {"PeerName": "west", "PeeringToken": token})[0]

        command(west, "snapshot", "save", without)
        token = create_token(west, "east")
        command(west, "snapshot", "save", older)
        assert use(token) == 200
        west.http("DELETE", "peering/east")
        assert "`peering list`" in restore(older)
        assert use(token) == 200
        # These are the steps of the warning.
        assert "east" in command(west, "peering", "list")
        restore(older)
        create_token(west, "east")
        assert use(token) == 403
        assert restore(without) == ""


@pytest.mark.effect_of("peering.enabled")
@pytest.mark.parametrize(
    ("flag", "text"), [("-hcl=peering { enabled = false }", b"set peering.enabled"), ("-grpc-tls-port=-1", b"set ports.grpc_tls")]
)
def test_server_that_accepts_no_peer_creates_no_token(tmp_path: Path, flag: str, text: bytes) -> None:
    agent = Agent(tmp_path, "closed", "-dev", f"-grpc-tls-port={GRPC_TLS_PORT}", flag)
    try:
        status, _, error = agent.start().ready().status_of("POST", "/v1/peering/token", {"PeerName": "a"})
        assert (status, text in error) == (500, True)
    finally:
        agent.kill()
