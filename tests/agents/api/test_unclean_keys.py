"""Stored keys whose URL path is unclean, such as `app//db`, through a client agent, with ACLs, and in a range."""

import base64
import itertools
import json
from urllib.parse import quote

import pytest

from discovery.syntax.url_paths import clean_key
from tests.features.ranges.secure_cluster import MANAGEMENT, PREFIX, SecureCluster
from tests.framework.agents import SEEDS
from tests.framework.features.ranges import run_ranges
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

from .raw_requests import run
from .raw_requests import send as send_with_headers

SEPARATORS = ["//", "///", "/./", "/x/../"]
ROOTS = ["main/", PREFIX]


@pytest.fixture(scope="module", params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request):
    """Replace the usual fixture, because the range would need real child processes."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@pytest.fixture(scope="module")
def cluster(back_end, tmp_path_factory):
    with run_ranges(SecureCluster(tmp_path_factory.mktemp("unclean")), PREFIX) as cluster:
        yield cluster


@pytest.fixture
def agent(cluster):
    return cluster.clients[0]


def send(agent, line, body=None, token=MANAGEMENT):
    return send_with_headers(agent, line, body, {"X-Consul-Token": token})


def set_key(agent, key, value, query="", token=MANAGEMENT):
    operation = {"Verb": "set", "Key": key, "Value": base64.b64encode(value.encode()).decode()}
    return send(agent, f"PUT txn{query}", [{"KV": operation}], token).status


def store(agent, key):
    """Store `mine` under the key, as an earlier release could, and `other` under its clean spelling."""
    assert (set_key(agent, key, "mine", "?restore"), set_key(agent, clean_key(key), "other")) == (200, 200)


def create_token(agent, name, rules):
    policy = agent.http("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
    secret = agent.http("PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})["SecretID"]
    for root in ROOTS:
        until(lambda root=root: b"ACL not found" not in send(agent, f"GET kv/{root}a", token=secret).body, "the token")
    return secret


@pytest.mark.parametrize("key", ["/etc/app", "../up", *(f"{root}app{each}db" for root in ROOTS for each in SEPARATORS)])
def test_stored_key_is_read_changed_and_deleted_by_its_own_name(cluster, key):
    for agent in (*cluster.clients, *cluster.servers):
        store(agent, key)
        for path, query in itertools.product((key, quote(key, safe="")), ("", "&consistent", "&index=1")):
            assert send(agent, f"GET kv/{path}?raw{query}").body == b"mine"
        assert send(agent, f"PUT kv/{key}?cas=0", 1).body.strip() == b"false"
        assert send(agent, f"PUT kv/{key}", 2).status == 200
        assert send(agent, f"GET kv/{key}?raw").body == b"2"
        assert set_key(agent, key, "3") == 200
        assert send(agent, f"GET kv/{key}?raw").body == b"3"
        assert send(agent, f"DELETE kv/{key}").status == 200
        assert [send(agent, f"{method} kv/{key}").status for method in ("GET", "PUT", "DELETE")] == [301, 400, 400]
        assert send(agent, f"GET kv/{clean_key(key)}?raw").body == b"other"


@pytest.mark.parametrize("key", ["/new", "new/../a", "new\0"])
def test_transaction_creates_an_unusable_name_only_to_restore_it(agent, key):
    assert [set_key(agent, key, "1", query) for query in ("", "?restore", "")] == [400, 200, 200]
    assert send(agent, f"PUT kv/{quote(key)}", 2).status == 200


@pytest.mark.parametrize("key", ["//cli/db", *(f"{root}cli//db" for root in ROOTS)])
def test_commands_use_the_stored_key(agent, key):
    store(agent, key.removeprefix("/"))
    assert run(agent, "kv", "get", key).out == "mine\n"
    assert run(agent, "kv", "put", key, "new").code == 0
    assert run(agent, "kv", "get", key).out == "new\n"
    assert run(agent, "kv", "delete", key).code == 0
    assert run(agent, "kv", "get", key).out == "other\n"


def test_import_restores_a_name_with_dots(agent):
    assert run(agent, "kv", "import", json.dumps([{"key": "imported/../a", "value": "MQ=="}])).code == 0
    assert send(agent, "GET kv/imported/../a?raw").body == b"1"


@pytest.mark.parametrize("root", ROOTS)
@pytest.mark.parametrize("kind", ["recurse", "keys"])
def test_list_never_hides_the_keys_of_one_spelling(agent, root, kind):
    directory = f"{root}{kind}/"
    assert set_key(agent, f"{directory}/a/1", "") == 200
    assert f"{directory}/a/1".encode() in send(agent, f"GET kv/{directory}/a/?{kind}").body
    assert send(agent, f"GET kv/{directory}/b/?{kind}").status == 301
    assert set_key(agent, f"{directory}a/2", "") == 200
    response = send(agent, f"GET kv/{directory}/a/?{kind}")
    assert (response.status, f'"{directory}"'.encode() in response.body) == (400, True)
    assert send(agent, f"GET kv/{directory}/?{kind}").headers["Location"] == f"/v1/kv/{directory}?{kind}"
    assert send(agent, f"DELETE kv/{directory}/?recurse").status == 400


@pytest.mark.parametrize(("own", "clean"), list(itertools.product(["deny", "read", "write"], repeat=2)))
def test_stored_key_needs_the_permissions_of_both_spellings(agent, own, clean):
    keys = [f"{root}{own}-{clean}{each}db" for root in ROOTS for each in ("//", "/x/../")]
    policies = dict.fromkeys(keys, own) | dict.fromkeys(map(clean_key, keys), clean)
    token = create_token(agent, f"{own}-{clean}", "\n".join(f'key "{k}" {{ policy = "{v}" }}' for k, v in policies.items()))
    may_write = own == clean == "write"
    for key in keys:
        # Applications that double a slash by mistake have no rule for that spelling.
        assert send(agent, f"GET kv/{key}", token=token).status == 301
        assert set_key(agent, key, "planted", "?restore", token) == (200 if may_write else 409)
        store(agent, key)
        response = send(agent, f"GET kv/{key}?raw", token=token)
        if own == clean == "deny":
            assert response.status == 301
        else:
            assert response.status == 403 if "deny" in (own, clean) else response.body == b"mine"
        for method in ("PUT", "DELETE"):
            assert (send(agent, f"{method} kv/{key}", token=token).status == 200) == may_write
        assert send(agent, f"GET kv/{key}?raw").body == b"mine" or may_write
