"""Lock files: complete, with hashes, and consistent with pyproject.toml and with the imports of the agent."""

import re
import shlex
import sys
import tomllib
from importlib.metadata import packages_distributions
from itertools import chain

import pytest

from discovery.base import extras
from tests.framework.paths import ROOT
from tests.framework.repository import list_imports, normalize, read_lock

LOCK_FILES = sorted(path.stem for path in (ROOT / "requirements").glob("*.lock"))
CONFIGURATION = tomllib.loads((ROOT / "pyproject.toml").read_text())
EXTRAS = CONFIGURATION["project"]["optional-dependencies"]
GROUPS = CONFIGURATION["dependency-groups"]
EXTRA_OF_FEATURE = {"cloud_join": "cloud", "etcd": "etcd", "kubernetes_sync": "cloud", "mesh": "mesh", "sql": "sql"}


@pytest.mark.parametrize("name", LOCK_FILES)
def test_lock_file_has_hashes_for_each_package_and_no_address(name: str) -> None:
    text = (ROOT / f"requirements/{name}.lock").read_text()
    packages = re.split(r"^(?=[a-z])", re.sub(r"(?m)^ *#.*\n", "", text), flags=re.MULTILINE | re.IGNORECASE)
    assert all(re.search(r"--hash=sha256:[0-9a-f]{64}$", package, re.MULTILINE) for package in packages if package.strip())
    assert "://" not in text


def list_names(requirements: list[str]) -> set[str]:
    return {normalize(re.split(r"[^\w.-]", requirement)[0]) for requirement in requirements}


def list_group(name: str) -> list[str]:
    """Return the requirements of a dependency group, with those of the groups that it includes (PEP 735)."""
    return [*chain(*([entry] if isinstance(entry, str) else list_group(entry["include-group"]) for entry in GROUPS[name]))]


@pytest.mark.parametrize("name", ["agent", "bundle", "build", "docs"])
def test_tests_use_the_versions_of_production(name: str) -> None:
    assert read_lock(name).items() <= read_lock("dev").items(), "versions differ, run scripts/dev/lock"


def test_lock_files_contain_the_packages_of_the_project() -> None:
    core = CONFIGURATION["project"]["dependencies"]
    assert GROUPS["build"] == CONFIGURATION["build-system"]["requires"]
    needed = {name: list_group(name) for name in GROUPS} | {"agent": core, "bundle": core + EXTRAS["all"]}
    needed["dev"] += needed["bundle"]
    assert sorted(needed) == LOCK_FILES
    for name, requirements in needed.items():
        assert list_names(requirements) <= read_lock(name).keys(), f"{name}.lock is outdated, run scripts/dev/lock"


def test_agent_imports_only_packages_that_production_installs() -> None:
    source, distributions, installed = ROOT / "src/discovery", packages_distributions(), set(read_lock("agent"))
    for path in set(source.rglob("*.py")) - {source / "testing/pytest_plugin.py"}:
        allowed = installed.copy()
        for feature, extra in EXTRA_OF_FEATURE.items():
            if path.is_relative_to(source / "features" / feature):
                allowed |= list_names(EXTRAS[extra])
        if path == source / "features/mesh/leader/vault.py":
            allowed |= list_names(EXTRAS["vault"])
        for module in list_imports(path):
            assert allowed & set(map(normalize, distributions[module])), (
                f"{path} imports {module}, which is not installed with it"
            )


def test_extra_all_has_the_libraries_of_every_feature() -> None:
    features = {name: tuple(libraries) for name, libraries in EXTRAS.items() if name != "all"}
    assert features == extras.LIBRARIES
    assert set(EXTRAS["all"]) == set(chain(*features.values()))


def test_install_command_names_the_interpreter_and_the_libraries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", "/my tools/python")
    assert shlex.split(extras.format_install_command("etcd")) == ["/my tools/python", "-m", "pip", "install", *EXTRAS["etcd"]]
    monkeypatch.setitem(sys.modules, "pip", None)
    assert shlex.split(extras.format_install_command("etcd"))[:4] == ["pip", "--python", "/my tools/python", "install"]


INSTALL_BY_NAME = re.compile(
    r"""(?:pipx?3? (?:install|run)|uv (?:add|tool install|tool run)|uvx) (?:-\S+ )*['"]?"""
    r"""discovery(?:[-_]agent)?(?:[-_]client)?(?![\w/*-])"""
    r"|\bdiscovery(?:[-_]agent)?\[[a-z{]"
)


def test_no_message_or_page_installs_the_project_by_name() -> None:
    """The project is not published, so a registry would deliver a package of a different author."""
    for command in ("pip install -U discovery", "pipx install 'discovery-agent'", "install `discovery[etcd]`"):
        assert INSTALL_BY_NAME.search(command)
    patterns: tuple[str, ...] = ("*.md", "docs/*.*", "src/discovery/**/*.py", "examples/**/*.md", "examples/**/*.py", "config/*")
    patterns += ("scripts/*", "scripts/*/*")
    files = [path for pattern in patterns for path in ROOT.glob(pattern) if path.is_file()]
    assert [path for path in files if INSTALL_BY_NAME.search(path.read_text())] == []
