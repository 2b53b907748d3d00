"""Every kind of data that this release stores, on three servers. `sample_data.py` has the part that any single server accepts.

The previous release never runs the writes of this module, so they may use new features.
"""

import base64
import json
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from discovery.reads import answer_file
from tests.features.login.sso import build_method
from tests.framework.agents import Agent
from tests.framework.certificates import Ca
from tests.framework.features.etcd.helpers import ETCD_PORT, etcd_flag
from tests.framework.features.ranges import SETTLE_SECONDS, RangeCluster
from tests.framework.operations.acl_api import JWT
from tests.framework.waiting import TIMEOUT_SECONDS, until

from . import sample_data
from .judged_writes import create_proxy, create_registration
from .releases import BACKUP, DATA_DIR, FREQUENT_SNAPSHOTS, RESPONSES, Release, save_data_dirs, stop, wait_for_snapshot

OPEN_ETCD = '-hcl=acl { default_policy = "allow" }'
"""Flag for the first call of `write`, which has no etcd user until it has enabled authentication."""
FLAGS = (
    *sample_data.FLAGS,
    etcd_flag(),
    "-grpc-tls-port=8503",
    f"-encrypt={base64.b64encode(b'key of recording').decode()}",
    "-hcl=acl { enable_token_persistence = true }",
    # Callers expire after 35 days, so a recording only shows that their files load. test_stored_data.py compares the rows.
    "-hcl=callers { enabled = true }",
    # A recording must not expire.
    '-hcl=history { retention = "876000h" kv_prefixes = ["in-"] }',
    '-hcl=dns_config { serve_stale_for = "876000h" }',
)
_RECORDED_FLAGS = "flags.json"
"""File with the flags of a recording. Later ones may have keys that its release refuses."""
_RECOVERY_TOKEN = "0d5b7c1e-3a92-4f68-b4d7-91c2e6a8f035"
_ETCD = "etcd "
"""Start of the name of a response of etcd's API. The path and the JSON body of the request follow."""
_ETCD_ROOT = {"name": "root", "password": "secret"}

WITHOUT_SAMPLE = {
    "restore": "exists only during a restore, and no snapshot is taken then",
    "scope": "marks a partial snapshot, which a server applies and never writes",
    "range_changed_keys": "exists only while keys move between groups",
    "range_loaded_rows": "exists only while keys move between groups",
    "range_move_sessions": "exists only while keys move between groups",
    "lock_delays": "a delay ends after at most a minute, is disposable, and is in no backup",
    "agent_commands": "a command ends after 30 seconds, and is disposable",
    "origin": "needs a second datacenter: test_secondary_datacenter.py lets the previous release write it",
    "replication_source": "needs a second datacenter: test_secondary_datacenter.py lets the previous release write it",
}
"""Snapshot sections that a recording lacks, with the reason."""


# --- Recordings ---


def record(release: Release, work: Path, recording: Path) -> None:
    """Let `release` write data directories with objects in a snapshot and others only in the log. Save them in `recording`."""
    recording.mkdir()
    (recording / _RECORDED_FLAGS).write_text(json.dumps(FLAGS, indent=2) + "\n")
    with run_servers(release, work, recording, FREQUENT_SNAPSHOTS, OPEN_ETCD) as cluster:
        responses = write(cluster, "in-snapshot")
        for server in cluster.servers:
            wait_for_snapshot(server)
    with run_servers(release, work, recording) as cluster:
        responses |= write(cluster, "in-log")
        verify(cluster.servers[0], responses)
        (recording / BACKUP.name).write_bytes(cluster.servers[0].exchange("GET", "/v1/snapshot")[2])
    (recording / RESPONSES.name).write_text(json.dumps(responses, indent=2) + "\n")
    save_data_dirs(recording / DATA_DIR.name, *cluster.servers)


@contextmanager
def run_servers(release: Release, work: Path, recording: Path, *flags: str) -> Iterator[RangeCluster]:
    """Run three servers with the flags of `recording` and their data in `work`. They get new addresses each time."""
    cluster = RangeCluster(work, flags=[*json.loads((recording / _RECORDED_FLAGS).read_text()), *flags])
    for server in cluster.servers:
        server.prefix = release.prefix
    try:
        yield cluster.start()
        for server in cluster.servers:
            stop(server)
            assert "DNS answers is unreadable" not in server.log()
    finally:
        cluster.stop()


def verify(
    server: Agent,
    responses: dict[str, Any],
    *,
    local: bool = True,
    compare: Callable[[Any, Any, str], None] = sample_data.compare,
) -> None:
    """Assert that `server` returns `responses`. `local`: also those about its own services and its history."""
    for name, expected in responses.items():
        # The chains show the virtual IPs of its own services, which an agent with an empty data directory deregisters.
        if local or not name.startswith(("agent/", "history/", "discovery-chain/")):
            # Ranges and etcd's API may still be starting.
            compare(until(partial(_read, server, name), name, SETTLE_SECONDS), expected, name)


def _read(server: Agent, name: str) -> Any:
    if name.startswith(("history/kv", "history/catalog", "history/objects")):
        return server.http("GET", f"/v1/{name}")["Rows"]
    if not name.startswith(_ETCD):
        return server.http("GET", f"/v1/{name}")
    _, path, body = name.split(" ", 2)
    response = _call_etcd(server, path, json.loads(body))
    return {field: value for field, value in response.items() if field not in ("header", "TTL")}


# --- Objects ---


def write(cluster: RangeCluster, name: str) -> dict[str, Any]:
    """Create objects called `name` through the first server. Return the responses to reads of them."""
    server = cluster.servers[0]
    reads = [
        *sample_data.write(server, name),
        *_write_cluster(server, name),
        *_write_exclusive_name(server, name),
        *_write_split(server, name),
        *_write_override(server, name),
        *_write_exposed_paths(server, name),
        *_write_access_control(server, name),
        *_write_entries(server, name),
        *_write_local_state(server, name),
        *_write_dns_answer(server, name),
        *_write_virtual_ip(server, name),
        *_write_peering(server, name),
        *_write_etcd(server, name),
        *_write_range(cluster, name),
        *_write_history(server, name),
    ]
    return {each: _read(server, each) for each in reads}


def _write_cluster(server: Agent, name: str) -> Sequence[str]:
    server.put(f"{name}-tree/key", b"")
    server.http("DELETE", f"/v1/kv/{name}-tree/?recurse")
    check = {"Name": "http", "Definition": {"HTTP": "http://192.0.2.3/", "Interval": "10s", "Timeout": "1s"}}
    for node in (f"{name}-external", f"{name}-removed"):
        server.http("PUT", "/v1/catalog/register", {"Node": node, "Address": "192.0.2.3", "Service": {"Service": node}})
        server.http("PUT", "/v1/catalog/register", {"Node": node, "Address": "192.0.2.3", "Check": check})
    server.http("PUT", "/v1/catalog/deregister", {"Node": f"{name}-removed"})
    coordinate = {"Vec": [0.01] * 8, "Error": 1.0, "Adjustment": 0.0, "Height": 0.001}
    server.http("PUT", "/v1/coordinate/update", {"Node": name, "Coord": coordinate})
    until(lambda: server.http("GET", f"/v1/coordinate/node/{name}"), "the coordinate")
    autopilot = "operator/autopilot/configuration"
    server.http("PUT", f"/v1/{autopilot}", server.http("GET", f"/v1/{autopilot}") | {"MaxTrailingLogs": 300})
    server.http("GET", f"/v1/agent/connect/ca/leaf/{name}")
    return f"health/node/{name}-external", f"coordinate/node/{name}", autopilot, "connect/ca/configuration"


def _write_exclusive_name(server: Agent, name: str) -> Sequence[str]:
    service = {"Service": f"{name}-primary", "Meta": {"exclusive": "true"}}
    for node in (f"{name}-second", f"{name}-first"):
        server.http("PUT", "/v1/catalog/register", {"Node": node, "Address": "192.0.2.3", "Service": service})
    return [f"health/service/{name}-primary"]


def _write_split(server: Agent, name: str) -> Sequence[str]:
    """Create a prepared query with splits, which the history and the file with DNS answers store too."""
    shop, history = f"{name}-shop", f"history/objects?name={name}-shop"
    for tag in ("blue", "green"):
        service = {"ID": tag, "Service": shop, "Tags": [tag]}
        server.http("PUT", "/v1/catalog/register", {"Node": shop, "Address": "192.0.2.3", "Service": service})
    splits = [{"Tags": ["blue"], "Weight": 90}, {"Tags": ["green", "!old"], "Weight": 10}, {"Tags": ["red"], "Weight": 0}]
    query = server.http("POST", "/v1/query", {"Name": shop, "Service": {"Service": shop, "Splits": splits}})["ID"]
    assert len(_read(server, f"query/{query}")[0]["Service"]["Splits"]) == len(splits)
    until(lambda: server.dns(f"{shop}.query.consul").rr, "an answer from the split")
    until(lambda: "green" in json.dumps(_read(server, history)), "the split in the history")
    return f"query/{query}", history


def _write_override(server: Agent, name: str) -> Sequence[str]:
    """Override an instance, which is stored in the agent's files, in the catalog and in the history."""
    service, history = f"{name}-overridden", f"history/catalog?service={name}-overridden"
    server.http("PUT", "/v1/agent/service/register", {"Name": service, "Port": 83, "Tags": ["a", "c"]})
    server.http("PUT", f"/v1/agent/service/override/{service}", {"Weight": 5, "AddTags": ["b"], "RemoveTags": ["a"]})
    instance = _read(server, f"agent/service/{service}")
    assert (instance["Weights"]["Passing"], sorted(instance["Tags"])) == (5, ["b", "c"])
    until(lambda: any(row.get("Override") for row in _read(server, history)), "the override in the history")
    return f"agent/service/{service}", history


def _write_exposed_paths(server: Agent, name: str) -> Sequence[str]:
    """Register a proxy that exposes one path on two ports."""
    node = f"{name}-exposed"
    proxy = create_proxy(node, ("/health", 21500), ("/health", 21501))
    server.http("PUT", "/v1/catalog/register", create_registration(node, Service=proxy))
    return [f"catalog/node/{node}"]


def _write_peering(server: Agent, name: str) -> Sequence[str]:
    """Create a pending peering, and one with imports from another cluster, which is stopped afterwards."""
    server.http("POST", "/v1/peering/token", {"PeerName": name, "Meta": {"a": "b"}})
    token = server.http("POST", "/v1/peering/token", {"PeerName": f"{name}-peer"})["PeeringToken"]
    imported = f"health/service/api?peer={name}-peer"
    peer = Agent(server.data_dir.parent, f"{name}-peer", "-dev", "-grpc-tls-port=8503")
    peer.prefix = server.prefix
    try:
        peer.start().ready()
        instance = {"Service": {"Service": "api", "Port": 80}, "Check": {"Name": "up", "ServiceID": "api"}}
        peer.http("PUT", "/v1/catalog/register", {"Node": "far", "Address": "192.0.2.4", **instance})
        services = [{"Name": "api", "Consumers": [{"Peer": "home"}]}]
        peer.http("PUT", "/v1/config", {"Kind": "exported-services", "Name": "default", "Services": services})
        peer.http("POST", "/v1/peering/establish", {"PeerName": "home", "PeeringToken": token})
        until(lambda: _read(server, imported), "the imported instance")
        until(lambda: _read(server, f"peering/{name}-peer").get("PeerCAPems"), "the trust bundle")
        until(lambda: _read(server, f"peering/{name}-peer")["StreamStatus"]["ImportedServices"], "the imported names")
    finally:
        peer.kill()
    return f"peering/{name}", imported


def _write_access_control(server: Agent, name: str) -> Sequence[str]:
    server.http("PUT", "/v1/acl/auth-method", {"Name": name, "Type": "jwt", "Config": JWT, "MaxTokenTTL": "48h"})
    rule = server.http("PUT", "/v1/acl/binding-rule", {"AuthMethod": name, "BindType": "service", "BindName": name})
    token = {
        "ServiceIdentities": [{"ServiceName": name}],
        "NodeIdentities": [{"NodeName": name, "Datacenter": "dc1"}],
        "TemplatedPolicies": [{"TemplateName": "builtin/dns"}],
        "Local": True,
    }
    accessor = server.http("PUT", "/v1/acl/token", token)["AccessorID"]
    server.http("PUT", "/v1/acl/auth-method", build_method("https://127.0.0.1:1", "", f"{name}-sso"))
    # The leader records the secret of a deleted management token as revoked.
    revoked = server.http("PUT", "/v1/acl/token", {"Policies": [{"Name": "global-management"}]})["AccessorID"]
    server.http("DELETE", f"/v1/acl/token/{revoked}")
    return f"acl/auth-method/{name}", f"acl/auth-method/{name}-sso", f"acl/binding-rule/{rule['ID']}", f"acl/token/{accessor}"


def _write_entries(server: Agent, name: str) -> Sequence[str]:
    certificate, key = (Path(each).read_text() for each in Ca(server.data_dir.parent).issue(name, f"{name}.example"))
    api, gateway = f"{name}-api", [{"Kind": "api-gateway", "Name": name}]
    permission = {"Action": "allow", "HTTP": {"PathPrefix": "/a", "Methods": ["GET"]}}
    entries: list[tuple[str, str, dict[str, Any]]] = [
        ("proxy-defaults", "global", {"Config": {"local_connect_timeout_ms": 1000}}),
        ("mesh", "mesh", {"TLS": {"Incoming": {"TLSMinVersion": "TLSv1_2"}}}),
        ("service-defaults", api, {"Protocol": "http"}),
        ("service-resolver", api, {"Subsets": {"a": {"Filter": "Service.Meta.version == a"}}, "ConnectTimeout": "3s"}),
        ("service-splitter", api, {"Splits": [{"Weight": 90}, {"Weight": 10, "ServiceSubset": "a"}]}),
        ("service-router", api, {"Routes": [{"Match": {"HTTP": {"PathPrefix": "/a"}}, "Destination": {"ServiceSubset": "a"}}]}),
        ("service-intentions", api, {"Sources": [{"Name": "a", "Permissions": [permission]}, {"Name": "*", "Action": "deny"}]}),
        ("ingress-gateway", f"{name}-in", {"Listeners": [{"Port": 8080, "Protocol": "http", "Services": [{"Name": api}]}]}),
        ("terminating-gateway", f"{name}-out", {"Services": [{"Name": f"{name}-external"}]}),
        ("exported-services", "default", {"Services": [{"Name": api, "Consumers": [{"Peer": "a"}]}]}),
        ("api-gateway", name, {"Listeners": [{"Name": "a", "Port": 8081, "Protocol": "http"}]}),
        ("http-route", name, {"Parents": gateway, "Rules": [{"Services": [{"Name": api}]}]}),
        ("tcp-route", name, {"Parents": gateway, "Services": [{"Name": f"{name}-external"}]}),
        ("inline-certificate", name, {"Certificate": certificate, "PrivateKey": key}),
        ("file-system-certificate", name, {"Certificate": "/etc/a.pem", "PrivateKey": "/etc/a-key.pem"}),
        ("jwt-provider", name, {"Issuer": "a", "JSONWebKeySet": {"Remote": {"URI": "https://a.example/keys"}}}),
        ("sameness-group", name, {"Members": [{"Peer": "a"}]}),
        ("control-plane-request-limit", name, {"Mode": "disabled", "ReadRate": 100000, "WriteRate": 100000}),
        ("rate-limit", "global", {"Config": {"Priority": True}}),
    ]
    for kind, entry_name, fields in entries:
        status, _, text = server.status_of("PUT", "/v1/config", {"Kind": kind, "Name": entry_name, **fields})
        assert status == 200, (kind, text)
    return [f"config/{kind}/{entry_name}" for kind, entry_name, _ in entries]


def _write_local_state(server: Agent, name: str) -> Sequence[str]:
    """Make the agent write the files of services, checks and tokens, which are outside of Raft."""
    service = f"{name}-meshed"
    definition = {"Name": service, "Port": 82, "Tags": ["a"], "EnableTagOverride": True, "Connect": {"SidecarService": {}}}
    server.http("PUT", "/v1/agent/service/register", definition | {"Check": {"TTL": "876000h"}})
    server.http("PUT", f"/v1/agent/check/warn/service:{service}?note=stored")
    server.http("PUT", f"/v1/agent/service/maintenance/{service}?enable=true&reason=stored")
    server.http("PUT", f"/v1/agent/service/drain/{name}-local?wait=876000h")
    server.http("PUT", "/v1/agent/check/register", {"Name": name, "TTL": "876000h"})
    server.http("PUT", f"/v1/agent/check/pass/{name}")
    server.http("PUT", "/v1/agent/token/agent_recovery", {"Token": _RECOVERY_TOKEN})
    return (
        f"agent/service/{service}",
        f"agent/checks?filter=ServiceID==%22{service}%22",
        f"agent/checks?filter=Name==%22{name}%22&token={_RECOVERY_TOKEN}",
    )


def _write_dns_answer(server: Agent, name: str) -> Sequence[str]:
    """Make the agent save a last known answer. Only an outage would show it, so `run_servers` checks that the file loads."""
    assert server.dns(f"{name}.service.consul").rr
    until((server.data_dir / answer_file.FILE_NAME).exists, "the file with DNS answers")
    return []


def _write_virtual_ip(server: Agent, name: str) -> Sequence[str]:
    manual = {"Service": f"{name}-meshed", "ManualVIPs": [f"198.51.100.{len(name)}"]}
    until(lambda: server.http("PUT", "/v1/internal/service-virtual-ip", manual)["Found"], "the virtual IP")
    return [f"discovery-chain/{name}-meshed"]


def _write_etcd(server: Agent, name: str) -> Sequence[str]:
    def encode(text: str) -> str:
        return base64.b64encode(text.encode()).decode()

    keys = {"key": encode(f"{name}/"), "range_end": encode(f"{name}0")}
    lease = until(lambda: _call_etcd(server, "lease/grant", {"TTL": 10**9}), "etcd's API")["ID"]
    first = _call_etcd(server, "kv/put", {"key": encode(f"{name}/deleted"), "value": encode("a")})["header"]["revision"]
    calls: list[tuple[str, dict[str, Any]]] = [
        ("kv/compaction", {"revision": first}),
        ("kv/put", {"key": encode(f"{name}/leased"), "value": encode("first")}),
        ("kv/put", {"key": encode(f"{name}/leased"), "value": encode("second"), "lease": lease}),
        ("kv/deleterange", {"key": encode(f"{name}/deleted")}),
        ("auth/role/add", {"name": name}),
        ("auth/role/grant", {"name": name, "perm": {"permType": "READWRITE", **keys}}),
        ("auth/user/add", {"name": name, "password": "secret"}),
        ("auth/user/grant", {"user": name, "role": name}),
    ]
    if not _call_etcd(server, "auth/status", {}).get("enabled"):
        calls += [
            ("cluster/member/add", {"peerURLs": ["http://127.0.0.1:2380"]}),
            ("auth/user/add", _ETCD_ROOT),
            ("auth/role/add", {"name": "root"}),
            ("auth/user/grant", {"user": "root", "role": "root"}),
            ("auth/enable", {}),
        ]
    for path, body in calls:
        _call_etcd(server, path, body)
    reads = {
        "kv/range": keys,
        "lease/timetolive": {"ID": lease, "keys": True},
        "auth/role/get": {"role": name},
        "auth/user/get": {"name": name},
    }
    return [f"{_ETCD}{path} {json.dumps(body)}" for path, body in reads.items()]


def _call_etcd(server: Agent, path: str, body: object) -> Any:
    """Call the JSON gateway, as root if authentication is on. Raises `urllib.error.HTTPError`."""

    def post(path: str, body: object, **headers: str) -> Any:
        request = urllib.request.Request(f"http://{server.address}:{ETCD_PORT}/v3/{path}", json.dumps(body).encode(), headers)
        with urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS) as response:
            return json.load(response)

    try:
        token = post("auth/authenticate", _ETCD_ROOT)["token"]
    except urllib.error.HTTPError as error:
        if b"authentication is not enabled" not in error.read():
            raise
        return post(path, body)
    return post(path, body, Authorization=token)


def _write_range(cluster: RangeCluster, name: str) -> Sequence[str]:
    server, prefix = cluster.servers[0], f"ranged-{name}/"
    server.put(f"{prefix}a/moved", b"value")
    cluster.create(prefix, Depth=1, MaxSize=1 << 30)
    session = server.http("PUT", "/v1/session/create", {"Node": name, "Checks": [], "NodeChecks": []})["ID"]
    assert server.put(f"{prefix}b/lock?acquire={session}", b"held")
    server.put(f"{prefix}b/deleted", b"")
    server.http("DELETE", f"/v1/kv/{prefix}b/deleted")
    return [f"kv/{prefix}?recurse"]


def _write_history(server: Agent, name: str) -> Sequence[str]:
    key, erased = f"{name}-versions", f"{name}-erased"
    for value in (b"first", b"second"):
        server.put(erased, value)
        server.put(key, value)
    until(lambda: len(_read(server, f"history/kv?key={key}")) == 2, "the recorded versions")
    server.http("PUT", f"/v1/history/erasure?key={erased}")
    until(lambda: len(server.http("GET", f"/v1/history/erasure?key={erased}")["Erased"]) == 3, "the erasure")
    return f"history/kv?key={key}", f"history/erasure?key={erased}"
