"""The library as a distribution of its own."""

import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest

from discovery import __version__
from tests.framework.namespaces import package_registries
from tests.framework.paths import ROOT
from tests.framework.repository import list_imports

from .servers import TOKEN, Server

DIRECTORY = ROOT / "packaging/python-client"
USE = """
import sys
import asyncio, time
from discovery_client import AsyncClient, Client, Service, register_wsgi

address, token, name = sys.argv[1:]
client = Client(address, token=token)
with client.lock(name, value="1"):
    assert asyncio.run(AsyncClient(address, token=token).kv.get(name)) == "1"
register_wsgi(None, Service(name, 1, id=name, client=client))
while client.request("GET", f"/v1/agent/service/{name}").status == 404:
    time.sleep(0.01)
"""


def run(*command: str | Path, directory: Path | None = None) -> str:
    return subprocess.run(command, cwd=directory, stdout=subprocess.PIPE, text=True, timeout=240, check=True).stdout


def test_library_has_the_version_of_the_agent() -> None:
    assert tomllib.loads((DIRECTORY / "pyproject.toml").read_text())["project"]["version"] == __version__


def test_only_adapters_import_optional_packages() -> None:
    optional = {"aiohttp": {"aiohttp"}, "httpx": {"httpx"}, "requests": {"requests", "urllib3"}}
    for path in (DIRECTORY / "discovery_client").glob("*.py"):
        assert list_imports(path) <= {"httpcore", "psutil", *optional.get(path.stem, ())}, path
        assert "from discovery" not in path.read_text()


@pytest.mark.long
@pytest.mark.parametrize("server", ["discovery"], indirect=True, scope="module")
def test_library_installs_alone_and_outlives_the_agent(server: Server, name: str, tmp_path: Path) -> None:
    # The builds write into their source directories.
    source, python = tmp_path / "source", tmp_path / "venv/bin/python"
    for directory in ("src", "packaging/python-client"):
        shutil.copytree(
            ROOT / directory, source / directory, symlinks=True, ignore=shutil.ignore_patterns("__pycache__", "*.egg-info")
        )
    for file in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / file, source)
    run(sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv")
    pip = ("env", "-u", "PYTHONPATH", sys.executable, "-m", "pip", "--disable-pip-version-check", f"--python={python}")
    with package_registries():
        run(*pip, "install", "--no-compile", "./packaging/python-client", directory=source)
    assert len(run(*pip, "freeze").splitlines()) <= 9
    assert {path.parent.name for path in (tmp_path / "venv").rglob("*.so")} <= {"psutil"}
    assert list((tmp_path / "venv").rglob("discovery_client/py.typed"))

    run(sys.executable, "-c", "import setuptools.build_meta as backend; backend.build_wheel('dist')", directory=source)
    [agent] = source.glob("dist/*.whl")
    with zipfile.ZipFile(agent) as wheel:
        assert not [file for file in wheel.namelist() if file.startswith("discovery_client")]
    run(*pip, "install", "--no-compile", "--no-deps", agent)
    run(*pip, "uninstall", "--yes", "discovery-agent")
    run(python, "-I", "-c", USE, server.address, TOKEN, name)
