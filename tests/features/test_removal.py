"""An agent runs without any one feature, and says so if its configuration needs that feature."""

import sys
from pathlib import Path

import pytest

from discovery.config.load import LoadedConfig, Sources, load
from discovery.config.schema import known_keys
from discovery.config.sources.tree import ConfigError
from discovery.daemon.errors import StartFailed
from discovery.daemon.features import EnabledFeatures
from discovery.features import FEATURES
from discovery.model.feature import Feature
from tests.framework.agents import Agent
from tests.framework.waiting import until
from tests.unit.config.helpers import BASE, load_options

pytestmark = pytest.mark.processes("other programs")

REQUIRED = {name for feature in FEATURES for name in feature.requires}
PROGRAM = """
import sys
import discovery.features

names = sys.argv.pop(1).split(",")
discovery.features.FEATURES = tuple(feature for feature in discovery.features.FEATURES if feature.name not in names)
# An import of anything in their directories fails from now on.
for name in names:
    sys.modules[f"discovery.features.{name}"].__path__ = []
from discovery.__main__ import main
sys.exit(main())
"""


# For single features, `test_architecture.py` already shows that no other one imports them.
@pytest.mark.parametrize(
    "names",
    [
        *(pytest.param(feature.name, marks=pytest.mark.long) for feature in FEATURES if feature.name not in REQUIRED),
        pytest.param(",".join(feature.name for feature in FEATURES), id="all"),
    ],
)
def test_agent_runs_without_features(tmp_path: Path, names: str) -> None:
    agent = Agent(tmp_path, "reduced", "-dev")
    agent.program = [sys.executable, "-c", PROGRAM, names]
    try:
        agent.start().ready()
        assert agent.put("key", b"value")
        assert agent.get("key") == b"value"
        agent.http("PUT", "/v1/agent/service/register", {"Name": "web", "Address": "10.0.0.1"})
        records = until(lambda: agent.dns("web.service.consul").rr, "the service in DNS")
        assert [str(record.rdata) for record in records] == ["10.0.0.1"]
        assert agent.http("GET", "/v1/snapshot")
        assert "Traceback" not in agent.log()
    finally:
        agent.kill()


def load_without(name: str, text: str) -> LoadedConfig:
    return load([feature for feature in FEATURES if feature.name != name], Sources(fragments=(BASE, text)))


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("backups", 'server = true backup { directory = "/backups" }'),
        ("callers", "callers { enabled = true }"),
        ("cloud_join", 'retry_join = ["provider=aws tag_key=a tag_value=b"]'),
        ("cloud_join", 'start_join = ["provider=k8s"]'),
        ("diagnostics", "enable_debug = true"),
        ("etcd", "server = true etcd { enabled = true }"),
        ("external_checks", "enable_external_checks = true"),
        ("kubernetes_sync", "kubernetes_sync { enabled = true }"),
        ("mesh", "connect { enabled = true }"),
        ("history", 'history { retention = "24h" }'),
        ("sql", "ports { sql = 8432 }"),
        ("ui", "ui = true"),
        ("ui", "ui_config { enabled = true }"),
        ("watches", 'watches { type = "nodes" args = ["true"] }'),
    ],
)
def test_key_of_a_missing_feature_causes_a_warning(name: str, text: str) -> None:
    (warning,) = set(load_without(name, text).warnings) - set(load_without("", text).warnings)
    assert f'has no effect: this binary was built without the feature "{name}" (flags-1.hcl:' in warning


def test_key_that_turns_a_missing_feature_off_causes_no_warning() -> None:
    assert not load_without("mesh", "connect { enabled = false }").warnings


@pytest.mark.parametrize("text", ['auto_encrypt { tls = true } ca_file = "/ca.pem"', 'default_intention_policy = "deny"'])
def test_protection_of_a_missing_feature_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match='''can't be granted: this binary was built without the feature "mesh"'''):
        load_without("mesh", text)


@pytest.mark.parametrize("key", ["exchange_gossip_keys", "require_member_add", "verify_peer_address"])
def test_protection_of_etcd_is_refused_without_the_feature(key: str) -> None:
    with pytest.raises(ConfigError, match=f'''{key} can't be granted: this binary was built without the feature "etcd"'''):
        load_without("etcd", f"server = true etcd {{ enabled = true {key} = true }}")


def test_file_of_etcd_is_refused_without_the_feature() -> None:
    with pytest.raises(ConfigError, match='''yml can't be read: this binary was built without the feature "etcd"'''):
        load([], Sources(etcd_file="etcd.yml"))


def test_keys_and_features_name_each_other_correctly() -> None:
    assert {key.needs.feature for key in known_keys().values() if key.needs} <= {feature.name for feature in FEATURES}
    prefixes = [prefix for feature in FEATURES for prefix in feature.keys]
    assert [prefix for prefix in prefixes if not any(key.startswith(prefix) for key in known_keys())] == []


async def test_missing_library_is_named_with_its_extra(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "incomplete").mkdir()
    (tmp_path / "incomplete" / "agent.py").write_text("import absent_library")
    monkeypatch.syspath_prepend(tmp_path)
    features = EnabledFeatures([Feature("incomplete", is_enabled=lambda _: True, extra="vault")])
    with pytest.raises(StartFailed, match=r"does not have the module absent_library, install it with: .* -m pip install 'hvac"):
        await features.load(load_options())
