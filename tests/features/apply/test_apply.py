"""The protections of `apply`, each with the case that it must still allow."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import Agent
from tests.framework.consul import IS_OLD, ConsulAgent, run_agent
from tests.framework.installed_programs import needs

from .rig import FLAGS, THROUGH_GATEWAYS, Rig, write_directory

READ = 'key_prefix "" { policy = "read" }'


@pytest.fixture(scope="module")
def rig(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rig]:
    with run_agent(Agent(tmp_path_factory.mktemp("agent"), "server", *FLAGS)) as agent:
        yield Rig(agent)


def intentions(name: str, **actions: str) -> dict:
    return {"Kind": "service-intentions", "Name": name, "Sources": [{"Name": each, "Action": actions[each]} for each in actions]}


def test_diff_hides_values_and_deletions_need_prune(rig: Rig, tmp_path: Path) -> None:
    for key in ("diff/changed", "diff/extra", "diff/ends", "different"):
        rig.set_key(key, b"old-secret")
    files = {"kv/diff/changed": "new-secret", "kv/diff/ends": "old-secret\r\n", "kv/diff/new": "new-secret"}
    write_directory(tmp_path, 'kv = ["diff"]', files)
    assert rig.apply("-dry-run", tmp_path) == (
        2,
        "~ key diff/changed (Value)\n~ key diff/ends (only line ends or a byte order mark differ)\n+ key diff/new\n"
        "- key diff/extra (needs -prune)\nDry run: 1 to create, 2 to update, 1 to delete\n",
        "",
    )
    assert "      -old-secret\n      +new-secret\n" in rig.apply("-dry-run", "-show-values", tmp_path).out
    assert (rig.apply(tmp_path).code, len(rig.writes), len(rig.read_keys("diff"))) == (0, 1, 5)
    assert rig.apply("-prune", tmp_path).out == "- key diff/extra\nApplied 1 change\n"
    assert list(rig.read_keys("diff")) == ["diff/changed", "diff/ends", "diff/new", "different"]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_diff_names_a_byte_order_mark(rig: Rig, tmp_path: Path, encoding: str) -> None:
    write_directory(tmp_path, 'kv = ["mark/"]', {"kv/mark/a": "10".encode(encoding)})
    assert "byte order mark" in rig.apply("-dry-run", tmp_path).out


def test_one_invalid_object_prevents_all_writes(rig: Rig, tmp_path: Path) -> None:
    typo = 'servce "a" { policy = "read" }'
    rig.put("/v1/acl/policy", {"Name": "typo-old", "Rules": typo})
    write_directory(tmp_path, 'kv = ["typo/"] policies = ["typo-*"]', {"kv/typo/a": "", "policies/typo-old.hcl": typo})
    assert rig.apply("-dry-run", tmp_path).code == 2
    (tmp_path / "policies/typo-new.hcl").write_text(typo)
    result = rig.apply(tmp_path)
    assert (result.code, rig.writes, "typo-new.hcl: line 1" in result.err, "typo-old" in result.err) == (1, [], True, False)


@pytest.mark.parametrize(("count", "size", "fits"), [(128, 1, True), (129, 1, False), (1, 500_000, True), (2, 500_000, False)])
def test_keys_need_one_transaction_or_in_parts(rig: Rig, tmp_path: Path, count: int, size: int, fits: bool) -> None:
    prefix = f"parts{count}/"
    write_directory(tmp_path, f'kv = ["{prefix}"]', {f"kv/{prefix}{number}": b"x" * size for number in range(count)})
    result = rig.apply(tmp_path)
    assert (result.code, len(rig.writes), "-in-parts" in result.err) == ((0, 1, False) if fits else (1, 0, True))
    assert (rig.apply("-in-parts", tmp_path).code, len(rig.read_keys(prefix))) == (0, count)


def test_oversized_value_prevents_all_writes(rig: Rig, tmp_path: Path) -> None:
    write_directory(tmp_path, 'kv = ["large/"]', {"kv/large/a": "", "kv/large/b": b"x" * 530_000})
    assert (rig.apply("-in-parts", tmp_path).code, rig.read_keys("large/")) == (1, {})


def test_concurrent_change_of_a_key_stops_all_keys(rig: Rig, tmp_path: Path) -> None:
    write_directory(tmp_path, 'kv = ["race/"]', {"kv/race/a": "mine", "kv/race/b": "mine"})
    result = rig.apply(tmp_path, before_write=lambda: rig.set_key("race/b", b"theirs"))
    assert (result.code, "another client" in result.err, rig.read_keys("race/")) == (1, True, {"race/b": b"theirs"})
    assert (rig.apply(tmp_path).code, rig.read_keys("race/")) == (0, {"race/a": b"mine", "race/b": b"mine"})


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("kind", ["policies", "roles", "config", "external", "queries"])
def test_concurrent_change_stops_the_command(rig: Rig, tmp_path: Path, kind: str, is_late: bool) -> None:
    """A late change comes right before the write, where only check-and-set can notice it. Queries do not have it."""
    name = f"race-{kind}-{int(is_late)}"

    def build(version: int) -> dict:
        return {
            "policies": {"Name": name, "Description": str(version), "Rules": ""},
            "roles": {"Name": name, "Description": str(version)},
            "config": {"Kind": "service-resolver", "Name": name, "ConnectTimeout": f"{version}s"},
            "external": {"Node": name, "Address": f"192.0.2.{version}"},
            "queries": {"Name": name, "Service": {"Service": f"v{version}"}},
        }[kind]

    owns = f'{kind} = ["*{name}"]'
    theirs = write_directory(tmp_path / "theirs", owns, {f"{kind}/a.json": build(1)})
    assert rig.apply(theirs).code == 0
    write_directory(theirs, owns, {f"{kind}/a.json": build(2)})
    files = {f"{kind}/a.json": build(3)}
    if not is_late or kind == "queries":
        owns = f'policies = ["*{name}"] {owns * (kind != "policies")}'
        files[f"policies/a-{name}.hcl"] = ""
    mine = write_directory(tmp_path / "mine", owns, files)
    pending = [theirs]
    result = rig.apply(mine, before_write=lambda: pending and rig.apply(pending.pop()))
    assert f"{name}: another client has changed it" in result.err
    assert f"{len(files) - 1} of {len(files)} changes" in result.err
    assert (result.code, rig.apply("-dry-run", theirs).out.count(f" {name}"), rig.apply(mine).code) == (1, 0, 0)


@pytest.mark.parametrize(
    ("kind", "path", "fields"),
    [
        ("policies", "/v1/acl/policies", {"Rules": ""}),
        ("roles", "/v1/acl/roles", {}),
        ("queries", "/v1/query", {"Service": {"Service": "a"}}),
    ],
)
def test_list_is_not_read_again_for_each_change(rig: Rig, tmp_path: Path, kind: str, path: str, fields: dict) -> None:
    def count_lists(*versions: dict) -> int:
        files = {f"{kind}/{number}.json": {"Name": f"linear-{number}", **each} for number, each in enumerate(versions)}
        root = write_directory(tmp_path / str(len(versions)), f'{kind} = ["linear-*"]', files)
        assert (rig.apply("-prune", root).code, len(rig.writes)) == (0, 3)
        return rig.paths.count(path) - [written for written, _ in rig.writes].count(path)

    changed = fields | ({"DNS": {"TTL": "1s"}} if kind == "queries" else {"Description": "new"})
    assert [count_lists(fields, fields, fields), count_lists(changed)] == [1, 1]


@pytest.mark.parametrize("kind", ["policies", "roles", "queries"])
@pytest.mark.parametrize("race", ["create", "delete", "rename"])
def test_concurrent_change_of_a_name_stops_the_command(rig: Rig, tmp_path: Path, kind: str, race: str) -> None:
    name = f"taken-{race}"
    path = {"policies": "/v1/acl/policy", "roles": "/v1/acl/role", "queries": "/v1/query"}[kind]
    theirs = {"Name": name, **{"policies": {"Rules": ""}, "roles": {}, "queries": {"Service": {"Service": "a"}}}[kind]}
    mine = theirs | ({"DNS": {"TTL": "1s"}} if kind == "queries" else {"Description": "mine"})
    request = ("POST" if kind == "queries" else "PUT", path, theirs)
    if race != "create":
        path += "/" + rig.http(*request)["ID"]
        request = ("DELETE", path) if race == "delete" else ("PUT", path, theirs | {"Name": "renamed"})
    owns = (
        f'policies = ["*{kind}-{name}", "{name}"]' if kind == "policies" else f'policies = ["*{kind}-{name}"] {kind} = ["{name}"]'
    )
    write_directory(tmp_path, owns, {f"policies/a-{kind}-{name}.hcl": "", f"{kind}/b.json": mine})
    result = rig.apply(tmp_path, before_write=lambda: rig.writes or rig.http(*request))
    assert (result.code, "1 of 2 changes" in result.err, rig.apply(tmp_path).code) == (1, True, 0)


def test_locked_keys_are_left_alone(rig: Rig, tmp_path: Path) -> None:
    session = rig.put("/v1/session/create", {"NodeChecks": []})["ID"]
    for key in (f"held?acquire={session}", f"extra?acquire={session}", f".lock?flags={0xE0F69A2BAA414DE0}", "plain"):
        rig.put(f"/v1/kv/lock/{key}", b"runtime")
    assert rig.apply("-export", "-kv=lock/", tmp_path / "export").code == 0
    assert [path.name for path in (tmp_path / "export/kv/lock").iterdir()] == ["plain"]
    result = rig.apply("-prune", write_directory(tmp_path, 'kv = ["lock/"]', {"kv/lock/held": "file"}))
    assert "! key lock/held (skipped, because a lock uses it)" in result.out
    assert rig.read_keys("lock/") == dict.fromkeys(("lock/.lock", "lock/extra", "lock/held"), b"runtime")


def test_export_takes_no_other_keys_and_overwrites_nothing(rig: Rig, tmp_path: Path) -> None:
    rig.set_key("vault/core", b"state")
    rig.put("/v1/acl/policy", {"Name": "exported"})
    result = rig.apply("-export", tmp_path)
    assert (result.code, "secrets" in result.err, list(tmp_path.glob("kv*"))) == (0, True, [])
    assert "exists" in rig.apply("-export", tmp_path).err
    assert "nothing to export" in rig.apply("-export", "-kv=vaul", tmp_path / "other").err


def test_empty_checkout_is_an_error(rig: Rig, tmp_path: Path) -> None:
    rig.set_key("empty/a", b"")
    assert (rig.apply("-prune", tmp_path).code, rig.writes) == (1, [])
    assert (rig.apply("-prune", write_directory(tmp_path, 'kv = ["empty/"]', {"kv/.gitkeep": ""})).code, rig.writes) == (1, [])


def test_filtered_lists_are_errors(rig: Rig, tmp_path: Path) -> None:
    files = {
        "kv/narrow/a": "",
        "config/a.json": intentions("narrow", web="allow"),
        "queries/a.json": {"Name": "narrow", "Service": {"Service": "a"}},
        "external/a.json": {"Node": "narrow", "Address": "192.0.2.1", "Service": {"Service": "narrow"}, "Check": {"Name": "a"}},
    }
    scopes = {"kv": "narrow", "config": "service-intentions/narrow", "queries": "narrow", "external": "narrow"}
    rules = " ".join(f'{resource} "narrow" {{ policy = "write" }}' for resource in ("key", "node"))
    rules += 'key_prefix "narrow/" { policy = "write" } service "narrow" { policy = "write" intentions = "write" }'
    token = rig.create_token("narrow", rules)
    rig.set_key("narrower", b"")
    rig.put("/v1/config", intentions("hidden", web="allow"))
    rig.http("POST", "/v1/query", {"Name": "hidden", "Service": {"Service": "a"}})
    for name, content in files.items():
        kind = name.partition("/")[0]
        root = write_directory(tmp_path / kind, f'{kind} = ["{scopes[kind]}"]', {name: content})
        assert "No token was given" in rig.apply("-prune", root, token="").err
        assert "without a token" in rig.apply("-prune", root, token="anonymous").err
        if kind != "queries":
            assert rig.apply("-prune", root, token=token)[::2] == (0, "")
        if kind == "kv":
            rig.set_key("narrow/hidden", b"")
            limited = rig.create_token("limited", rules + 'key "narrow/hidden" { policy = "deny" }')
        else:
            write_directory(root, f'{kind} = ["*narrow"]', {})
        result = rig.apply("-prune", root, token=limited)
        assert (result.code, "filtered by ACLs" in result.err, rig.writes) == (1, True, [])


def test_prune_leaves_the_policies_of_init_and_of_its_token(tmp_path: Path) -> None:
    with run_agent(Agent(tmp_path, "server", *FLAGS)) as agent:
        rig = Rig(agent)
        for name in ("agents", "retired-node-1", "direct", "indirect", "unused"):
            rig.put("/v1/acl/policy", {"Name": name, "Rules": 'acl = "write"'})
        rig.put("/v1/acl/role", {"Name": "ci", "Policies": [{"Name": "indirect"}]})
        token = rig.put("/v1/acl/token", {"Policies": [{"Name": "direct"}], "Roles": [{"Name": "ci"}]})["SecretID"]
        files = {"policies/direct.hcl": "", "policies/agents.hcl": "", "roles/a.json": {"Name": "a"}}
        result = rig.apply("-prune", write_directory(tmp_path / "files", 'policies = ["*"] roles = ["*"]', files), token=token)
        lines = [line.partition(" (")[0] for line in result.out.splitlines()]
        assert lines == ["+ role a", "- policy unused", "! policy agents", "! policy direct", "Applied 2 changes"]


def test_policy_of_a_role_is_not_deleted(rig: Rig, tmp_path: Path) -> None:
    rig.put("/v1/acl/policy", {"Name": "linked-old"})
    rig.put("/v1/acl/role", {"Name": "outside", "Policies": [{"Name": "linked-old"}]})
    result = rig.apply("-prune", write_directory(tmp_path, 'policies = ["linked-*"]', {"policies/linked-new.hcl": ""}))
    assert ('the role "outside" has it' in result.err, rig.writes) == (True, [])


def test_rules_alone_keep_the_datacenters_of_a_policy(rig: Rig, tmp_path: Path) -> None:
    rig.put("/v1/acl/policy", {"Name": "local", "Datacenters": ["dc1"]})
    assert rig.apply(write_directory(tmp_path, 'policies = ["local"]', {"policies/local.hcl": READ})).code == 0
    policy = rig.get("/v1/acl/policy/name/local")
    assert (policy["Datacenters"], policy["Rules"]) == (["dc1"], READ)


def test_restrictions_precede_grants_and_deletions_are_last(rig: Rig, tmp_path: Path) -> None:
    owns = 'policies = ["order-*"] config = ["*/order-*"] kv = ["order/"]'
    write = READ.replace("read", "write")
    files = {"policies/order-a.hcl": "", "policies/order-b.hcl": write, "policies/order-0.hcl": "", "kv/order/a": ""}
    files |= {f"config/{name}.json": intentions(f"order-{name}", web=action) for name, action in (("a", "deny"), ("b", "allow"))}
    assert rig.apply(write_directory(tmp_path / "old", owns, files)).code == 0
    files = {"policies/order-a.hcl": READ, "policies/order-b.hcl": write + 'key "a" { policy = "read" }', "kv/order/a": "1"}
    files |= {f"config/{name}.json": intentions(f"order-{name}", web=action) for name, action in (("a", "allow"), ("b", "deny"))}
    assert rig.apply("-prune", write_directory(tmp_path / "new", owns, files)).code == 0
    names = [body["Name"] if isinstance(body, dict) else path[:14] for path, body in rig.writes]
    assert names == ["order-b", "order-b", "order-a", "order-a", "/v1/kv/order/a", "/v1/acl/policy"]


def test_config_entries_are_checked_against_the_cluster(rig: Rig, tmp_path: Path) -> None:
    defaults = {"Kind": "service-defaults", "Name": "chain", "Protocol": "http"}
    splitter = {"Kind": "service-splitter", "Name": "chain", "Splits": [{"Weight": 100}]}
    root = write_directory(tmp_path / "splitter", 'config = ["service-splitter/chain"]', {"config/a.json": splitter})
    assert (rig.apply("-validate", root).code, rig.apply(root).code, rig.writes) == (0, 1, [])
    rig.put("/v1/config", defaults)
    assert rig.apply(root).code == 0
    root = write_directory(tmp_path / "tcp", 'config = ["*/chain"]', {"config/a.json": defaults | {"Protocol": "tcp"}})
    assert (rig.apply(root).code, rig.writes) == (1, [])
    assert rig.apply("-prune", root).out.startswith("- config entry service-splitter/chain\n~ config entry service-defaults/")


def test_protection_that_our_servers_reject_prevents_all_writes(rig: Rig, tmp_path: Path) -> None:
    result = rig.apply(write_directory(tmp_path, 'config = ["mesh/*"]', {"config/a.json": THROUGH_GATEWAYS}))
    assert (result.code, "cannot be added" in result.err, rig.writes) == (1, True, [])


def test_entry_of_kubernetes_is_not_pruned(rig: Rig, tmp_path: Path) -> None:
    rig.put("/v1/config", intentions("k8s-a", web="allow") | {"Meta": {"external-source": "kubernetes"}})
    root = write_directory(tmp_path, 'config = ["*/k8s-*"]', {"config/a.json": intentions("k8s-b", hidden="allow")})
    assert rig.apply("-prune", root).out == "+ config entry service-intentions/k8s-b\nApplied 1 change\n"
    write_directory(tmp_path, 'config = ["*/k8s-*"]', {"config/a.json": intentions("k8s-b", other="allow")})
    assert rig.apply("-dry-run", root).code == 2


def test_export_works_without_acls_and_mesh(tmp_path: Path) -> None:
    with run_agent(Agent(tmp_path, "server", "-server", "-bootstrap", "-hcl=connect { enabled = false }")) as agent:
        agent.put("app/a", b"")
        assert Rig(agent).apply("-export", "-kv=app", tmp_path / "files", token="").code == 0
        assert Rig(agent).apply("-dry-run", tmp_path / "files", token="") == (0, "No changes\n", "")


def test_node_with_an_agent_is_never_changed(rig: Rig, tmp_path: Path) -> None:
    node = {"Node": "server-db", "Address": "192.0.2.1"}
    result = rig.apply("-prune", write_directory(tmp_path, 'external = ["server*"]', {"external/a.json": node}))
    assert result.out == "+ external node server-db\nApplied 1 change\n"
    result = rig.apply(write_directory(tmp_path, 'external = ["server*"]', {"external/b.json": node | {"Node": "SERVER"}}))
    assert (result.code, "is not external" in result.err, rig.writes) == (1, True, [])


def check_external_runtime_state(rig: Rig, root: Path) -> None:
    definition = {"HTTP": "http://user:secret@192.0.2.1/", "Header": {"Key": ["secret"]}, "Interval": "5s"}
    check = {"CheckID": "up", "Name": "up", "ServiceID": "state", "Definition": definition}
    node = {"Node": "state", "Address": "192.0.2.1", "Service": {"Service": "state"}, "Check": check}
    owns = 'policies = ["state"] external = ["state"]'
    files = {"policies/state.hcl": "", "external/a.json": node | {"Check": check | {"Status": "passing"}}}
    assert rig.apply(write_directory(root, owns, files)).code == 0
    assert [each["Status"] for each in rig.get("/v1/health/node/state")] == ["passing"]
    rig.put("/v1/catalog/register", node | {"Service": {"Service": "extra"}, "Check": {"Name": "externalNodeHealth"}})

    def report() -> None:
        if not rig.writes:
            rig.put("/v1/catalog/register", node | {"Check": check | {"Status": "warning", "Output": "slow"}})

    hidden = check | {"Notes": "new", "Definition": definition | {"HTTP": "http://<hidden>@192.0.2.1/"}}
    write_directory(root, owns, {"policies/state.hcl": READ, "external/a.json": node | {"Check": hidden}})
    assert rig.apply(root, before_write=report).code == 0
    assert set(rig.get("/v1/catalog/node/state")["Services"]) == {"state", "extra"}
    assert rig.apply("-prune", root).out == "- external node state (Services.extra)\nApplied 1 change\n"
    _, stored = rig.get("/v1/health/node/state")
    assert [stored[field] for field in ("Notes", "Status", "Output")] == ["new", "warning", "slow"]
    assert stored["Definition"]["HTTP"] == definition["HTTP"]
    reader = rig.create_token("reader", 'acl = "read" node "state" { policy = "read" } service "state" { policy = "read" }')
    write_directory(root, owns, {"external/a.json": node | {"Check": check | {"Notes": "new"}}})
    assert rig.apply("-dry-run", root, token=reader) == (0, "No changes\n", "")


def test_external_node_keeps_its_runtime_state(rig: Rig, tmp_path: Path) -> None:
    check_external_runtime_state(rig, tmp_path)


@pytest.mark.long
@needs("consul")
@pytest.mark.processes("other programs")
def test_external_node_keeps_its_runtime_state_in_consul(tmp_path: Path) -> None:
    with run_agent(ConsulAgent(tmp_path, "server", *FLAGS)) as agent:
        check_external_runtime_state(Rig(agent), tmp_path / "files")


@pytest.mark.long
@needs("consul")
@pytest.mark.processes("other programs")
def test_list_that_consul_unwraps_is_no_difference(tmp_path: Path) -> None:
    entry = {"Kind": "proxy-defaults", "Name": "global", "Config": {"envoy_stats_tags": ["team=blue"]}}
    root = write_directory(tmp_path / "files", 'config = ["*"]', {"config/a.json": entry})
    with run_agent(ConsulAgent(tmp_path, "server", *FLAGS)) as agent:
        assert [Rig(agent).apply(*flags, root).code for flags in ((), ("-dry-run",))] == [0, 0]


@pytest.mark.long
@needs("consul")
@pytest.mark.skipif(IS_OLD, reason="This Consul has no entry of the kind mesh")
@pytest.mark.processes("other programs")
def test_consul_accepts_an_entry_without_a_name_and_with_its_own_protection(tmp_path: Path) -> None:
    root = write_directory(tmp_path / "files", 'config = ["*"]', {"config/a.json": THROUGH_GATEWAYS})
    with run_agent(ConsulAgent(tmp_path, "server", *FLAGS)) as agent:
        assert [Rig(agent).apply(*flags, root).code for flags in ((), ("-dry-run",))] == [0, 0]


def test_query_keeps_its_token(rig: Rig, tmp_path: Path) -> None:
    token = rig.create_token("queries", 'query_prefix "" { policy = "write" }')
    query = {"Name": "lent", "Service": {"Service": "old"}}
    path = "/v1/query/" + rig.http("POST", "/v1/query", query | {"Token": token})["ID"]
    assert rig.apply("-export", write_directory(tmp_path, 'queries = ["lent"]', {})).code == 0
    assert token not in (tmp_path / "queries/lent.json").read_text()
    assert [rig.apply("-dry-run", tmp_path, **each).code for each in ({}, {"token": token})] == [0, 0]
    write_directory(tmp_path, 'queries = ["lent"]', {"queries/lent.json": query | {"Service": {"Service": "new"}}})
    assert rig.apply("-dry-run", tmp_path, token=token).code == 2
    assert "is hidden" in rig.apply(tmp_path, token=token).err
    assert rig.apply(tmp_path).code == 0
    assert [(each["Token"], each["Service"]["Service"]) for each in rig.get(path)] == [(token, "new")]


def test_query_keeps_the_traffic_of_its_splits(rig: Rig, tmp_path: Path) -> None:
    def build(**weights: int) -> list[dict]:
        return [{"Tags": [tag], "Weight": weight} for tag, weight in weights.items()]

    def apply(**fields: object) -> list[dict]:
        query = {"Name": "split", "Service": {"Service": "shop", **fields}}
        assert rig.apply("-prune", write_directory(tmp_path, 'queries = ["split"]', {"queries/a.json": query})).code == 0
        (stored,) = rig.get(path)
        assert not stored["Service"]["Tags"]
        return stored["Service"]["Splits"]

    live = build(blue=90, green=10, old=0)
    path = "/v1/query/" + rig.http("POST", "/v1/query", {"Name": "split", "Service": {"Service": "shop", "Splits": live}})["ID"]
    assert (apply(Tags=["blue"]), rig.writes) == (live, [])
    assert (apply(Splits=build(old=1, green=1, blue=1)), rig.writes) == (live, [])
    assert (apply(OnlyPassing=True), len(rig.writes)) == (live, 1)
    assert apply(Splits=build(blue=1, new=0)) == build(blue=90, green=10, new=0)
    # After a complete switch, the file still has the former part.
    assert (apply(Splits=build(retired=90, blue=10, new=0)), rig.writes) == (build(blue=90, green=10, new=0), [])


@pytest.mark.parametrize("is_late", [False, True])
def test_prune_deletes_no_query_that_splits_traffic(rig: Rig, tmp_path: Path, is_late: bool) -> None:
    prefix = f"pruned-{int(is_late)}"
    query = {"Name": f"{prefix}-canary", "Service": {"Service": "shop"}}
    path = "/v1/query/" + rig.http("POST", "/v1/query", query)["ID"]
    rig.http("POST", "/v1/query", query | {"Name": f"{prefix}-unused"})
    write_directory(tmp_path, f'queries = ["{prefix}-*"]', {"queries/a.json": query | {"Name": f"{prefix}-new"}})

    def split() -> None:
        rig.put(path, query | {"Service": {"Service": "shop", "Splits": [{"Tags": ["blue"], "Weight": 100}]}})

    if is_late:
        assert rig.apply("-prune", tmp_path, before_write=lambda: rig.writes or split()).code == 1
    else:
        split()
    result = rig.apply("-prune", tmp_path)
    assert (result.code, f"! prepared query {prefix}-canary (skipped, because it splits" in result.out) == (0, True)
    names = {each["Name"] for each in rig.get("/v1/query") if each["Name"].startswith(prefix)}
    assert (names, rig.apply("-dry-run", tmp_path).code) == ({f"{prefix}-canary", f"{prefix}-new"}, 0)


def test_denied_write_asks_for_the_permission(rig: Rig, tmp_path: Path) -> None:
    token = rig.create_token("read-only", 'key_prefix "denied/" { policy = "read" }')
    result = rig.apply(write_directory(tmp_path, 'kv = ["denied/"]', {"kv/denied/a": ""}), token=token)
    assert (result.code, result.err.endswith("again with that permission.\n")) == (1, True)
