"""Splits of prepared queries through the CLI, DNS and HTTP of a client agent, with ACLs. Virtual time fixes the random draws."""

import json
import shlex
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import SEEDS, Agent, BackEnd, Cluster, running
from tests.framework.operations.acls import MANAGEMENT, Operator, call, create_token
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

TOKENS = f'master = "{MANAGEMENT}" agent = "{MANAGEMENT}" default = "{MANAGEMENT}"'
ACL = f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ {TOKENS} }} }}'
ADDRESSES = {"blue": "10.0.1.", "green": "10.0.2.", "red": "10.0.3."}
DRAWS = 120
MIXED = {"blue": pytest.approx(0.7, abs=0.17), "green": pytest.approx(0.3, abs=0.17)}
"""Shares for weights of 70 and 30, within four standard deviations."""


@pytest.fixture(scope="module", params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, back_end: BackEnd) -> Iterator[Cluster]:
    with running(Cluster(tmp_path_factory.mktemp("splits"), 1, clients=1, flags=[ACL])) as cluster:
        yield cluster


class Shop:
    """A service and a query with the same name. All commands and lookups go to `client`."""

    def __init__(self, server: Agent, client: Agent, name: str = "shop") -> None:
        self.server = server
        self.client = client
        self.name = name
        self.operator = Operator(client, MANAGEMENT)

    def register(self, tag: str, status: str = "passing", number: int = 1, **service: Any) -> None:
        body = {"Node": f"{tag}{number}", "Address": f"{ADDRESSES[tag]}{number}", "NodeMeta": {"zone": tag}}
        body["Service"] = {"Service": self.name, "Tags": [tag], "Port": 80, **service}
        body["Check"] = {"Name": self.name, "ServiceID": self.name, "Status": status}
        self.server.http("PUT", "/v1/catalog/register", body)

    def create(self, splits: dict[str, int], **service: Any) -> None:
        parts = [{"Tags": [tag], "Weight": weight} for tag, weight in splits.items()]
        self.client.http("POST", "/v1/query", {"Name": self.name, "Service": {"Service": self.name, "Splits": parts, **service}})

    def split(self, *parts: str, flags: tuple[str, ...] = ()) -> list[str]:
        """Run the command, and return the arguments that undo it."""
        return shlex.split(self.operator.run("query", "split", *flags, self.name, *parts).out.partition("run: ")[2])[1:]

    def explain(self) -> Any:
        return self.client.http("GET", f"/v1/query/{self.name}/explain")["Query"]

    def resolve(self, kind: str = "A") -> list[str]:
        return [str(each.rdata) for each in self.client.dns(f"{self.name}.query.consul", kind).rr]

    def execute(self, params: str = "") -> list[str]:
        return [each["Node"]["Address"] for each in self.client.http("GET", f"/v1/query/{self.name}/execute?{params}")["Nodes"]]

    def measure(self, look_up: Callable[[], list[str]] | None = None, draws: int = DRAWS) -> dict[str, float]:
        """Return the share of each answer. An answer is named by the tags of its addresses."""
        answers = [(look_up or self.resolve)() for _ in range(draws)]
        names = (" ".join(tag for tag, start in ADDRESSES.items() if start in " ".join(each)) for each in answers)
        return {name: count / draws for name, count in Counter(names).items()}

    def assert_only(self, tags: str) -> None:
        assert self.measure(draws=20) == self.measure(self.execute, 20) == {tags: 1}


@pytest.fixture
def shop(cluster: Cluster, request: pytest.FixtureRequest) -> Shop:
    shop = Shop(*cluster.agents, "".join(each for each in request.node.name if each.isalnum()).lower()[4:60])
    for tag in ADDRESSES:
        shop.register(tag)
    return shop


# --- Lookups ---


def test_each_interface_keeps_the_shares(shop: Shop) -> None:
    for number in (2, 3, 4):
        shop.register("green", number=number)
    shop.split("blue=70", "green=30", "red=0")
    assert shop.measure() == MIXED
    for params in ("", "cached", "limit=1", "cached&limit=1"):
        assert shop.measure(lambda params=params: shop.execute(params)) == MIXED
        assert {len(shop.execute(params)) for _ in range(25)} == ({1} if "limit" in params else {1, 4})
    weighted = shop.client.http("GET", f"/v1/query/{shop.name}/execute?weighted")["Nodes"]
    records = shop.client.dns(f"{shop.name}.query.consul", "SRV", tcp=True).rr
    weights = sorted(each["Service"]["Weights"]["Passing"] for each in weighted)
    assert weights == sorted(each.rdata.weight for each in records) == [6995] * 4 + [65280]
    short = shop.client.dns(f"{shop.name}.query.consul", "SRV")
    assert short.header.tc or len(short.rr) == 5


@pytest.mark.parametrize("meta", [{}, {"panic_threshold": "0.9"}, {"prefer_zone": "true"}], ids=["plain", "panic", "zone"])
def test_share_moves_but_not_to_weight_0(shop: Shop, meta: dict[str, str]) -> None:
    shop.split("blue=70", "green=30", "red=0")
    shop.register("red", Meta=meta)
    shop.register("green", Meta=meta)
    shop.register("blue", "critical", Meta=meta)
    shop.assert_only("green")
    shop.register("green", "critical", Meta=meta)
    assert shop.measure() == (MIXED if "panic_threshold" in meta else {"": 1})


def test_part_in_maintenance_gets_no_share(shop: Shop) -> None:
    shop.client.http("PUT", "/v1/agent/service/register", {"Name": shop.name, "Tags": ["new"], "Address": "10.0.3.9"})
    shop.split("blue=1", "new=99")
    shop.client.http("PUT", f"/v1/agent/service/maintenance/{shop.name}?enable=true")
    shop.assert_only("blue")


def test_exclusive_name_has_only_its_holder_in_any_part(shop: Shop) -> None:
    shop.split("blue=70", "green=30", "red=0")
    shop.register("blue", Meta={"exclusive": "true"})
    until(lambda: shop.execute("weighted") == ["10.0.1.1"], "the oldest instance to hold the name")
    shop.assert_only("blue")
    assert len(shop.resolve("SRV")) == 1
    assert "exclusive" in shop.operator.run("query", "split", shop.name, "green=1", code=1).err
    shop.register("blue", "critical", Meta={"exclusive": "true"})
    shop.assert_only("green")
    shop.register("green", "critical")
    shop.register("blue", Meta={"exclusive": "true"})
    shop.assert_only("")


def test_override_moves_an_instance_to_another_part(shop: Shop) -> None:
    shop.client.http("PUT", "/v1/agent/service/register", {"Name": shop.name, "Address": "10.0.2.9"})
    shop.operator.run("services", "set", "-add-tag=canary", shop.name)
    shop.split("canary=1")
    assert shop.resolve() == ["10.0.2.9"]


def test_instance_in_two_parts_counts_for_the_smaller(shop: Shop) -> None:
    shop.register("green", Tags=["blue", "green"])
    shop.split("blue=70", "green=30")
    assert shop.measure() == MIXED
    shop.split("blue=1", "green=0")
    shop.assert_only("blue")
    status = shop.operator.run("status", f"{shop.name}.query.consul").out
    assert "on green1 counts for a part of the split with weight 0" in status
    shop.register("blue", "critical")
    shop.assert_only("")
    for part in ("green=1", "green=0"):
        refusal = shop.operator.run("query", "split", shop.name, "blue=9", part, code=1).err
        assert "for blue=9. Tags" in refusal
        assert "counts only for the smallest" in refusal


def test_instance_on_the_near_node_is_first_in_each_part(shop: Shop) -> None:
    for tag in ADDRESSES:
        service = {"ID": f"{shop.name}-{tag}", "Service": shop.name, "Tags": [tag]}
        shop.server.http("PUT", "/v1/catalog/register", {"Node": "here", "Address": "10.0.9.9", "Service": service})
    shop.split("blue=1", "green=1", "red=1")
    assert {each for _ in range(30) for each in shop.execute("limit=1&near=here")} == {"10.0.9.9"}


def test_hidden_part_gets_no_share(shop: Shop) -> None:
    shop.split("blue=70", "green=30", "red=0")
    rules = 'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" } node_prefix "blue" { policy = "deny" }'
    _, token = create_token(shop.server, "no-blue", rules)
    for params in (f"token={token}", f"token={token}&cached"):
        assert shop.measure(lambda params=params: shop.execute(params), 20) == {"green": 1}


def test_part_without_the_address_family_gets_no_share(shop: Shop) -> None:
    shop.register("green", Address="fd00::2")
    shop.split("blue=50", "green=50")
    assert shop.measure(draws=20) == {"blue": 1}
    assert {tuple(shop.resolve("AAAA")) for _ in range(20)} == {("fd00::2",)}


def test_template_fills_the_tags_of_its_parts(shop: Shop) -> None:
    service = {"Service": shop.name, "Splits": [{"Tags": ["${name.suffix}"], "Weight": 1}]}
    shop.client.http("POST", "/v1/query", {"Name": "only-", "Template": {"Type": "name_prefix_match"}, "Service": service})
    Shop(shop.server, shop.client, "only-green").assert_only("green")
    assert "template" in shop.operator.run("query", "split", "only-", "blue=1", code=1).err


def test_shares_survive_an_outage_and_a_restart(tmp_path: Path, back_end: BackEnd) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=['-hcl=dns_config { serve_stale_for = "1h" }'])) as cluster:
        shop = Shop(*cluster.agents)
        for tag in ADDRESSES:
            shop.register(tag)
        for parts in (("blue=1", "green=99", "red=0"), ("blue=70", "green=30", "red=0")):
            shop.split(*parts)
            shop.resolve()
            back_end.sleep(5)
        shop.execute("cached")
        shop.server.kill()
        assert shop.measure() == MIXED
        assert shop.measure(lambda: shop.execute("cached")) == MIXED
        shop.client.kill()
        shop.client.start()
        until(shop.resolve, "the saved answer")
        assert shop.measure() == MIXED
        assert sorted(int(each.split()[1]) for each in shop.resolve("SRV")) == [27978, 65280]


def test_failover_applies_the_split_and_skips_weight_0(tmp_path: Path) -> None:
    (tmp_path / "far").mkdir()
    with running(Cluster(tmp_path, 1)) as near:
        flags = ["-datacenter=dc2", f"-retry-join-wan={near.servers[0].address}"]
        with running(Cluster(tmp_path / "far", 1, flags=flags)) as far:
            shop, remote = (Shop(each.servers[0], each.servers[0]) for each in (near, far))
            until(lambda: len(shop.client.http("GET", "/v1/catalog/datacenters")) == 2, "the other datacenter")
            shop.register("red")
            shop.create({"blue": 70, "green": 30, "red": 0}, Failover={"Datacenters": ["dc2"]})
            remote.register("red")
            shop.assert_only("")
            remote.register("blue")
            remote.register("green")
            assert shop.measure() == MIXED
            assert shop.measure(lambda: shop.execute("limit=1")) == MIXED
            shop.register("green")
            shop.assert_only("green")


# --- The command ---


@pytest.mark.parametrize(
    ("parts", "text"),
    [
        (("blue=90", "gren=10"), "no healthy instance for gren=10. Tags of its healthy instances: blue, red."),
        (("green=100",), "no healthy instance for green=100"),
        (("blue=0", "red=0"), "must be above 0"),
        (("blue=1", "Blue=1"), "same Tags"),
        (("blue",), "expected a tag and a whole number"),
        (("blue=-1",), "expected a tag and a whole number"),
        ((), "Missing arguments"),
    ],
    ids=range(7),
)
def test_split_to_nowhere_is_refused(shop: Shop, parts: tuple[str, ...], text: str) -> None:
    shop.register("green", "critical", Meta={"panic_threshold": "1"})
    assert text in shop.operator.run("query", "split", shop.name, *parts, code=1).err
    assert call(shop.client, "GET", f"query/{shop.name}/explain")[0] == 404


@pytest.mark.parametrize("words", ["-force NAME gone=1", "NAME -force gone=1", "NAME gone=1 -force", "NAME -force -- -force=1"])
def test_flags_may_stand_anywhere(shop: Shop, words: str) -> None:
    words = words.replace("NAME", shop.name).split()
    assert f": {words[-1].partition('=')[0] if '--' in words else 'gone'} 100%" in shop.operator.run("query", "split", *words).out
    shop.operator.run("query", "delete", shop.name, "-datacenter", "dc1")


def test_undo_commands_restore_each_earlier_state(shop: Shop) -> None:
    created = shop.split("!blue,!red=100%")
    shop.assert_only("green")
    reset = shop.split(flags=("-reset",))
    assert "Splits" not in shop.explain()["Service"]
    forced = shop.split("blue=1", "gone=1", flags=("-force",))
    switched = shop.split("red=1", "blue=0")
    for undo, tags in ((switched, "blue"), (forced, "blue green red"), (reset, "green")):
        shop.operator.run(*undo)
        shop.assert_only(tags)
    shop.operator.run(*created)
    assert call(shop.client, "GET", f"query/{shop.name}/explain")[0] == 404


def test_split_keeps_the_other_fields_of_a_query(shop: Shop) -> None:
    shop.create({}, Tags=["blue", "!red"], OnlyPassing=True, Failover={"NearestN": 2})
    before = shop.explain()
    assert "also requires" in shop.operator.run("query", "split", shop.name, "green=1", code=1).err
    _, token = create_token(shop.server, "deploy", f'query "{shop.name}" {{ policy = "write" }}')
    assert "filtered by ACLs" in Operator(shop.client, token).run("query", "split", shop.name, "blue=1", code=1).err
    undo = shop.split("blue=0", "green=100", flags=("-datacenter=dc1", f"-token={MANAGEMENT}"))
    assert undo == ["query", "split", "-datacenter=dc1", shop.name, "blue=100"]
    shop.assert_only("green")
    shop.operator.run(*undo)
    shop.assert_only("blue")
    after = shop.explain()
    assert after["ID"] == before["ID"]
    assert after["Service"] == before["Service"] | {"Tags": ["!red"], "Splits": [{"Tags": ["blue"], "Weight": 100}]}


def test_split_copies_the_template_that_served_the_name(shop: Shop) -> None:
    service = {"Service": "${name.full}", "Failover": {"NearestN": 2}}
    shop.client.http("POST", "/v1/query", {"Name": shop.name[:-1], "Template": {"Type": "name_prefix_match"}, "Service": service})
    result = json.loads(shop.operator.run("query", "split", "-format=json", shop.name, "green=1").out)
    shop.assert_only("green")
    assert (shop.explain()["Name"], shop.explain()["Service"]["Failover"]["NearestN"]) == (shop.name, 2)
    shop.operator.run(*shlex.split(result["Undo"])[1:])
    shop.assert_only("blue green red")
    shop.operator.run("query", "delete", shop.name, code=1)
