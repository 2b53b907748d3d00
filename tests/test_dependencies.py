"""Lock files: complete, with hashes, and consistent with pyproject.toml and with the imports of the agent."""

import ast
import re
import sys
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
LOCK_FILES = ("requirements.lock", "requirements-dev.lock", "requirements-fuzz.lock", "requirements-release.lock")


def normalize(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def read_lock(name: str) -> dict[str, str]:
    """Return the version of each package in a lock file."""
    pins = re.findall(r"^([^#\s=]+)==([^\s;]+)", (ROOT / name).read_text(), re.MULTILINE)
    return {normalize(package): version for package, version in pins}


@pytest.mark.parametrize("name", LOCK_FILES)
def test_lock_file_has_hashes_for_each_package_and_no_address(name: str) -> None:
    text = (ROOT / name).read_text()
    packages = re.split(r"^(?=[a-z])", re.sub(r"(?m)^ *#.*\n", "", text), flags=re.MULTILINE | re.IGNORECASE)
    assert all(re.search(r"--hash=sha256:[0-9a-f]{64}$", package, re.MULTILINE) for package in packages if package.strip())
    assert "://" not in text


def test_tests_use_the_versions_of_production() -> None:
    development = read_lock("requirements-dev.lock")
    for package, version in read_lock("requirements.lock").items():
        assert development[package] == version, f"{package} differs, run scripts/lock"


def test_lock_files_contain_the_packages_of_the_project() -> None:
    configuration = tomllib.loads((ROOT / "pyproject.toml").read_text())
    needed = {
        "requirements.lock": configuration["project"]["dependencies"],
        "requirements-release.lock": configuration["project"]["optional-dependencies"]["mesh"],
        "requirements-dev.lock": [
            *configuration["project"]["optional-dependencies"]["dev"],
            *configuration["project"]["optional-dependencies"]["etcd"],
            *configuration["build-system"]["requires"],
        ],
    }
    for lock_file, requirements in needed.items():
        names = {normalize(re.split(r"[^\w.-]", requirement)[0]) for requirement in requirements}
        assert names <= read_lock(lock_file).keys(), f"{lock_file} is outdated, run scripts/lock"


def test_agent_imports_only_packages_that_production_installs() -> None:
    installed = read_lock("requirements.lock")
    distributions = packages_distributions()
    imported: set[str] = set()
    loaded_only_by_pytest = ROOT / "src/discovery/testing/pytest_plugin.py"
    needs_extra_mesh = ROOT / "src/discovery/features/mesh/xds/messages.py"
    need_extra_etcd = (ROOT / "src/discovery/features/etcd/api").rglob("*.py")
    for path in set((ROOT / "src").rglob("*.py")) - {loaded_only_by_pytest, needs_extra_mesh, *need_extra_etcd}:
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import):
                imported |= {alias.name.split(".")[0] for alias in node.names}
            elif isinstance(node, ast.ImportFrom) and not node.level and node.module:
                imported.add(node.module.split(".")[0])
    for module in imported - sys.stdlib_module_names - {"discovery", "_typeshed"}:
        assert any(normalize(name) in installed for name in distributions[module]), f"{module} is not in requirements.lock"
