"""Generated clusters and directories: the round trip, the second run, and a kill at a random write.

The expected results come from the HTTP API: a directory must lead to the same responses as the requests that it was made from.
"""

import random
import re
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

import pytest

from tests.framework.agents import Agent
from tests.framework.consul import IS_OLD, ConsulAgent, run_agent
from tests.framework.installed_programs import needs
from tests.framework.plugins.tiers import split_cases

from .rig import FLAGS, Killed, Rig, encode, write_directory

OWNS = 'kv = ["app"] policies = ["in-*"] roles = ["in-*"] config = ["*/in-*"] queries = ["in-*"] external = ["in-*"]'
SEGMENTS = ("a", "A", "b", "..", ".", "", ".git", "x~", "con", "é", "e\u0301", "a b", "\n", "*", "%2F", "\\", "n" * 300, "a.")
VALUES = (b"", b"1", b"line\r\n", b"\xef\xbb\xbfbom", b"\xff\x00\xfe", b"<hidden>")
RULES = (
    "",
    'key_prefix "" { policy = "read" }\r\n',
    '# name\nservice "a" { policy = "deny" }',
    '{"node": {"name": {"policy": "write"}}}',
)
KINDS = ("service-defaults", "service-resolver", "service-router", "service-intentions")
GENERATED = {"ID", "Hash", "CreateIndex", "ModifyIndex", "Status", "Output"}


def generate_keys(rng: random.Random, prefix: str) -> dict[str, tuple[bytes, int]]:
    names = ["/".join([prefix, *rng.choices(SEGMENTS, k=rng.randrange(4))]) for _ in range(15)]
    names += [f"{prefix}/many/{number}" for number in range(rng.choice((1, 1, 1, 200)))]
    return {name: (rng.choice(VALUES), rng.choice((0, 0, 0, 7, 2**64 - 1))) for name in names}


def generate_objects(rng: random.Random, prefix: str, kinds) -> list[tuple[str, dict]]:
    """Return the directory and the request body of each object, in an order that the servers accept."""

    def some(items):
        return rng.sample(list(items), rng.randrange(1, len(items) + 1))

    def maybe(**fields):
        return {name: value for name, value in fields.items() if rng.random() < 0.5}

    def names():
        return some([f"{prefix}-{letter}" for letter in "abcd"])

    objects = []
    policies = names()
    for name in policies:
        objects.append(("policies", {"Name": name, "Rules": rng.choice(RULES), **maybe(Description="é", Datacenters=["dc1"])}))
    for name in names():
        identities = maybe(ServiceIdentities=[{"ServiceName": "web"}], NodeIdentities=[{"NodeName": "n", "Datacenter": "dc1"}])
        objects.append(("roles", {"Name": name, "Policies": [{"Name": each} for each in some(policies)], **identities}))
    for name in names():
        is_http = rng.random() < 0.5
        permissions = [{"Action": "allow", "HTTP": {"PathPrefix": "/a", "Methods": ["get"]}}]
        decisions = [{"Action": "allow"}, {"Action": "deny"}, *[{"Permissions": permissions}] * is_http]
        entries = {
            "service-defaults": {"Protocol": "HTTP" if is_http else "tcp", **maybe(Meta={"empty": ""})},
            "service-resolver": maybe(ConnectTimeout="90s", Subsets={"v1": {}, "v2": {"OnlyPassing": True}}),
            "service-router": {"Routes": [{"Match": {"HTTP": {"PathPrefix": "/"}}, "Destination": {"RequestTimeout": "1m"}}]},
            "service-intentions": {"Sources": [{"Name": each, **rng.choice(decisions)} for each in some(("*", "x", "y"))]},
        }
        for kind in kinds:
            if kind == "service-defaults" or (rng.random() < 0.7 and (is_http or kind != "service-router")):
                objects.append(("config", {"Kind": kind, "Name": name, **entries[kind]}))
    for name in names():
        service = {"Service": "web", **maybe(Tags=["b", "a"], OnlyPassing=True, Failover={"NearestN": 2})}
        objects.append(("queries", {"Name": name, "Service": service, **maybe(DNS={"TTL": "10s"})}))
    for name in names():
        node = {"Node": name, "Address": f"192.0.2.{rng.randrange(1, 3)}", **maybe(NodeMeta={"rack": "1"})}
        for service in some(("db", "cache")):
            fields = maybe(Tags=["t"], Weights={"Passing": 5, "Warning": 0}, Meta={"k": "v"})
            fields |= maybe(TaggedAddresses={"wan": {"Address": "192.0.2.9", "Port": 1}})
            definition = {"HTTP": "http://u:p@192.0.2.1/?k=1", "Interval": "90s", **maybe(Header={"A": ["b"]}, Timeout="1s")}
            check = {"Name": f"{service}-{rng.randrange(2)}", "ServiceID": service, "Definition": definition}
            objects.append(("external", {**node, "Service": {"Service": service, "Port": 1, **fields}, **maybe(Check=check)}))
    return objects


def store(rig: Rig, keys, objects) -> None:
    paths = {"policies": "/v1/acl/policy", "roles": "/v1/acl/role", "config": "/v1/config", "external": "/v1/catalog/register"}
    for key, (value, flags) in keys.items():
        rig.set_key(key, value, flags)
    for directory, body in objects:
        rig.http("POST" if directory == "queries" else "PUT", paths.get(directory, "/v1/query"), body)


def dump(rig: Rig, kinds) -> dict[tuple[str, str], dict]:
    rows = {("kv", pair["Key"]): pair for pair in rig.get("/v1/kv/?recurse")}
    rows |= {("policy", stub["Name"]): rig.get(f"/v1/acl/policy/{stub['ID']}") for stub in rig.get("/v1/acl/policies")}
    paths = {"role": "/v1/acl/roles", "query": "/v1/query"} | {kind: f"/v1/config/{kind}" for kind in kinds}
    rows |= {(kind, row["Name"]): row for kind, path in paths.items() for row in rig.get(path) or ()}
    for name in (node["Node"] for node in rig.get("/v1/catalog/nodes") if node["Node"] != "server"):
        rows["node", name] = rig.get(f"/v1/catalog/node/{quote(name)}") | {"Checks": rig.get(f"/v1/health/node/{quote(name)}")}
    return rows


def is_inside(key: tuple[str, str]) -> bool:
    return bool(re.match(r"app(/|\Z)" if key[0] == "kv" else "in-", key[1]))


def select(rows, *, inside: bool):
    return {key: simplify(row) if inside else row for key, row in rows.items() if is_inside(key) is inside}


def simplify(value):
    """Remove what the servers generate, the order of lists, and the differences between ways to write the same object."""
    if isinstance(value, list):
        return sorted(map(simplify, value), key=repr)
    if not isinstance(value, dict):
        return value.replace("\r\n", "\n") if isinstance(value, str) else value
    items = {name: simplify(item) for name, item in sorted(value.items()) if name not in {*GENERATED, "Type"}}
    return {name: item for name, item in items.items() if item and item != {"Passing": 1, "Warning": 1}}


def write_by_hand(root: Path, keys, objects) -> Path:
    files = {f"{directory}/{number}.json": body for number, (directory, body) in enumerate(objects)}
    listed = [{"key": key, "flags": flags, "value": encode(value)} for key, (value, flags) in keys.items()]
    return write_directory(root, OWNS, files | {"kv.json": listed})


def check_properties(rig: Rig, root: Path, seed: int, kinds=KINDS) -> None:
    rng = random.Random(seed)
    store(rig, generate_keys(rng, "apple"), generate_objects(rng, "out", kinds))
    first = generate_keys(rng, "app"), generate_objects(rng, "in", kinds)
    store(rig, *first)
    start = dump(rig, kinds)

    # The round trip, also of everything, and the same objects in files that no export has written.
    exported = write_directory(root / "exported", OWNS, {})
    assert rig.apply("-export", exported).code == 0
    assert rig.apply("-export", "-kv=/", root / "all").code == 0
    assert {path.name for path in root.iterdir()} == {"exported", "all"}
    names = [str(path).lower() for path in exported.rglob("*")]
    assert len(set(names)) == len(names)
    for directory in (exported, root / "all", write_by_hand(root / "first", *first)):
        assert rig.apply("-validate", directory).code == 0
        assert rig.apply("-dry-run", "-show-values", directory)[:2] == (0, "No changes\n")
        assert (rig.apply("-prune", directory).code, rig.writes) == (0, [])

    second = write_by_hand(root / "second", generate_keys(rng, "app"), generate_objects(rng, "in", kinds))
    assert rig.apply("-dry-run", "-prune", second).code == 2
    assert dump(rig, kinds) == start
    result = rig.apply("-prune", "-in-parts", second)
    assert result.code == 0, result
    writes = len(rig.writes)
    middle = dump(rig, kinds)
    assert rig.apply("-dry-run", "-show-values", second)[:2] == (0, "No changes\n")

    # The way back, with kills.
    for _ in range(3):
        limit = rng.randrange(writes // 2 + 1)

        def kill(limit=limit):
            if len(rig.writes) == limit:
                raise Killed

        with suppress(Killed):
            assert rig.apply("-prune", "-in-parts", exported, before_write=kill).code == 0
        now, *ends = (select(rows, inside=True) for rows in (dump(rig, kinds), start, middle))
        for key in {*now, *ends[0], *ends[1]}:
            # A node loses its old parts only after all other writes.
            assert key[0] == "node" or now.get(key) in [end.get(key) for end in ends], key
        assert select(dump(rig, kinds), inside=False) == select(start, inside=False)
    assert rig.apply("-prune", "-in-parts", exported).code == 0
    assert (rig.apply("-prune", exported).code, rig.writes) == (0, [])
    for inside in (True, False):
        assert select(dump(rig, kinds), inside=inside) == select(start, inside=inside)


@pytest.mark.parametrize("seed", split_cases(short=range(2), long=range(2, 30)))
def test_apply_converges_and_stays_within_its_scope(tmp_path: Path, seed: int) -> None:
    with run_agent(Agent(tmp_path, "server", *FLAGS)) as agent:
        check_properties(Rig(agent), tmp_path / "files", seed)


@pytest.mark.long
@needs("consul")
@pytest.mark.processes("other programs")
@pytest.mark.parametrize("seed", range(8))
def test_apply_converges_with_consul(tmp_path: Path, seed: int) -> None:
    with run_agent(ConsulAgent(tmp_path, "server", *FLAGS)) as agent:
        check_properties(Rig(agent), tmp_path / "files", seed, KINDS[:-1] if IS_OLD else KINDS)
