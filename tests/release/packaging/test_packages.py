"""The files of `scripts/release`, installed as docs/start/install.md describes.

All tests share one build and one Debian system.
"""

import asyncio
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import metadata
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from aiohttp import test_utils, web

from discovery import __version__
from discovery.features.mesh.xds.messages import LISTENERS
from tests.features.cloud_join.fake_aws import REGION, SECRET, FakeAws, Instance
from tests.framework.agents import Agent, Cluster
from tests.framework.certificates import Ca
from tests.framework.features.kubernetes.kubeconfig import write_kubeconfig
from tests.framework.features.mesh.envoy import subscribe
from tests.framework.features.ranges import RangeCluster, run_ranges
from tests.framework.features.sql.agents import SqlAgent
from tests.framework.namespaces import package_registries
from tests.framework.paths import ROOT
from tests.framework.repository import normalize, read_lock
from tests.framework.waiting import until
from tests.framework.workloads.smoke import run_main_job

from .builds import IMAGE_REPOSITORY, OLDEST_GLIBC, PACKAGING, install_oldest_glibc, require, require_debian
from .debian_root import DebianRoot, bootstrap, run

ARCHIVE = f"discovery-{__version__}-linux-{platform.machine()}.tar.gz"
WHEEL = f"discovery_agent-{__version__}-py3-none-any.whl"
LIBRARY = f"discovery_agent_client-{__version__}-py3-none-any.whl"
SOURCE = f"discovery_agent-{__version__}.tar.gz"
LIBRARY_SOURCE = f"discovery_agent_client-{__version__}.tar.gz"
BILL = ARCHIVE.replace(".tar.gz", ".cdx.json")
LIBRARIES = "lib/python3.15/site-packages"
CHART_VERSION = __version__.replace(".dev", "-dev.").replace("rc", "-rc.")
CHART = f"discovery-{CHART_VERSION}.tgz"
SYSTEMCTL = """#!/bin/sh
case "$*" in
*restart* | *stop* | *daemon-reload*) echo "$* $(ls /usr/lib/discovery 2>/dev/null | grep obsolete)" >>/systemctl.log ;;
esac
"""
"""Replacement for which the agent always runs. It logs each change, and whether files of the earlier package still exist."""

pytestmark = pytest.mark.long


@pytest.fixture
def dist(build: Path) -> Path:
    return build / "dist"


@pytest.fixture
def root(build: Path, request: pytest.FixtureRequest) -> DebianRoot:
    return DebianRoot(build / "root", build / request.node.name)


@pytest.fixture
def installers(build: Path, request: pytest.FixtureRequest) -> DebianRoot:
    """Return a Debian system that also has rpm."""
    return DebianRoot(build / "installers", build / f"{request.node.name}-installers")


@contextmanager
def started(agent: Agent, *program: str) -> Iterator[Agent]:
    agent.program = list(program)
    try:
        yield agent.start().ready()
    finally:
        agent.kill()


def test_release_has_all_files_with_checksums(dist: Path) -> None:
    [deb], [rpm] = dist.glob("discovery_*.deb"), dist.glob("discovery-*.rpm")
    names = {
        ARCHIVE,
        BILL,
        WHEEL,
        SOURCE,
        LIBRARY,
        LIBRARY_SOURCE,
        CHART,
        deb.name,
        rpm.name,
        "Containerfile",
        "docker-entrypoint.sh",
    }
    assert set(run("sha256sum", "--check", "SHA256SUMS", directory=dist).splitlines()) == {f"{name}: OK" for name in names}
    assert {path.name for path in dist.iterdir()} == {*names, "SHA256SUMS"}


@pytest.mark.parametrize(
    ("options", "missing"), [([], ["dpkg-deb", "rpmbuild", "Helm,"]), (["--deb"], ["dpkg-deb"]), (["--rpm"], ["rpmbuild"])]
)
def test_release_names_missing_programs_before_any_work(options: list[str], missing: list[str], tmp_path: Path) -> None:
    for program in ("bash", "dirname", "sed", "uname"):
        (tmp_path / program).symlink_to(str(shutil.which(program)))
    command: list[str | Path] = [ROOT / "scripts/release", *options, tmp_path / "dist"]
    for environment, expected in (({"PYTHON": sys.executable}, missing), ({}, ["Python", *missing])):
        done = subprocess.run(command, env={"PATH": str(tmp_path), **environment}, capture_output=True, text=True)
        assert done.returncode == 1
        assert [line.split()[0] for line in done.stderr.splitlines()[1:]] == expected
    assert not (tmp_path / "dist").exists()


def fail_to_build(build_python: Path, wheel: Path, output: Path, **variables: str) -> str:
    """Return the error of a build of the bundle."""
    command: list[str | Path] = [build_python, "-B", PACKAGING / "bundle/build.py", wheel, platform.machine(), output]
    with package_registries():
        done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True)
    assert done.returncode == 1
    return done.stderr


@pytest.mark.parametrize(("present", "planted"), [("GLIBC_2.17", "GLIBC_2.29"), ("libstdc++.so.6", "libsystem.so.6")])
def test_build_fails_if_a_binary_needs_more_than_the_oldest_glibc(
    present: str, planted: str, dist: Path, contents: Path, build_python: Path, tmp_path: Path
) -> None:
    binary = next(contents.rglob("_re2.*.so")).read_bytes()
    with zipfile.ZipFile(shutil.copy(dist / WHEEL, tmp_path), "a") as wheel:
        wheel.writestr("discovery/planted.so", binary.replace(present.encode(), planted.encode()))
    assert f"planted.so needs {planted}" in fail_to_build(build_python, tmp_path / WHEEL, tmp_path / "bundle")


def test_build_rejects_a_download_with_a_different_hash(dist: Path, build_python: Path, tmp_path: Path) -> None:
    for path in (PACKAGING / "bundle/interpreter.lock").read_text().split()[1::2]:
        (tmp_path / path).parent.mkdir(exist_ok=True)
        (tmp_path / path).write_text("replaced")
    assert "has the SHA-256" in fail_to_build(build_python, dist / WHEEL, tmp_path / "bundle", CONDA_CHANNEL=tmp_path.as_uri())


def test_release_refuses_a_directory_with_files(dist: Path) -> None:
    done = subprocess.run([ROOT / "scripts/release", dist], capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "is not empty" in done.stderr


def test_archives_contain_all_modules_and_data_files(dist: Path) -> None:
    paths = [path for path in (ROOT / "src/discovery").rglob("[!.]*") if path.is_file() and "__pycache__" not in path.parts]
    expected = {str(path.relative_to(ROOT / "src")) for path in paths}
    with zipfile.ZipFile(dist / WHEEL) as wheel, tarfile.open(dist / ARCHIVE) as archive, tarfile.open(dist / SOURCE) as source:
        assert not expected - set(wheel.namelist())
        assert not expected - {name.removeprefix(f"discovery/{LIBRARIES}/") for name in archive.getnames()}
        build_files = {"scripts/release", "requirements/release.lock", "packaging/Containerfile", "config/server.hcl"}
        assert not build_files - {name.partition("/")[2] for name in source.getnames()}


def test_library_builds_from_its_source_archive(dist: Path, tmp_path: Path) -> None:
    run("tar", "-C", tmp_path, "--strip-components=1", "-xzf", dist / LIBRARY_SOURCE)
    run(sys.executable, "-c", "import setuptools.build_meta as backend; backend.build_wheel('dist')", directory=tmp_path)
    modules = {f"discovery_client/{path.name}" for path in (ROOT / "src/discovery_client").glob("*.py")}
    with zipfile.ZipFile(tmp_path / "dist" / LIBRARY) as built, zipfile.ZipFile(dist / LIBRARY) as released:
        assert modules < set(built.namelist()) == set(released.namelist())


def test_chart_archive_renders_with_the_image_of_the_release(dist: Path) -> None:
    assert f"\nversion: {CHART_VERSION}\n" in run("helm", "show", "chart", dist / CHART)
    template = ("helm", "template", "discovery", "--set=metrics.prometheusRule.enabled=true")
    objects = run(*template, dist / CHART)
    assert set(re.findall(r'image: "(.*)"', objects)) == {f"{IMAGE_REPOSITORY}:{__version__}"}
    assert objects == run(*template, PACKAGING / "helm/discovery", f"--set=image.repository={IMAGE_REPOSITORY}")


# Bill of materials


@pytest.fixture(scope="module")
def contents(build: Path) -> Path:
    """Return the unpacked directory of the Linux archive."""
    run("tar", "-C", build, "-xzf", build / "dist" / ARCHIVE)
    return build / "discovery"


def read_components(dist: Path, kind: str) -> dict[str, dict[str, Any]]:
    """Return the components with this type of package URL, by name."""
    components = json.loads((dist / BILL).read_text())["components"]
    return {component["name"]: component for component in components if component["purl"].startswith(f"pkg:{kind}/")}


def test_bill_lists_exactly_the_locked_distributions(dist: Path, contents: Path) -> None:
    installed = {normalize(one.name): one.version for one in metadata.distributions(path=[str(contents / LIBRARIES)])}
    listed = {normalize(name): one["version"] for name, one in read_components(dist, "pypi").items()}
    assert listed == read_lock("bundle")
    assert installed == listed | {"discovery-agent": __version__}


def test_bill_lists_the_locked_package_of_the_interpreter_and_each_library(dist: Path, contents: Path) -> None:
    lock, listed = (PACKAGING / "bundle/interpreter.lock").read_text(), set()
    for name, component in read_components(dist, "conda").items():
        assert f"/{name}-{component['version']}-" in lock
        # SQLite is in the public domain.
        assert len(list((contents / "licenses" / name).iterdir())) > 1 or name == "libsqlite"
        listed |= {contents / occurrence["location"] for occurrence in component["evidence"]["occurrences"]}
    assert listed == {contents / "bin/discovery", *contents.rglob("lib*.so*")} - {contents / "lib/liblauncher.so"}


@pytest.mark.parametrize("kind", ["conda", "npm", "pypi"])
def test_bill_has_the_license_of_each_package(dist: Path, kind: str) -> None:
    assert [name for name, component in read_components(dist, kind).items() if not component.get("licenses")] == []


def test_bill_has_the_versions_of_python_and_both_openssls(dist: Path, contents: Path) -> None:
    conda, generic = read_components(dist, "conda"), read_components(dist, "generic")
    code = "import platform, ssl; print(platform.python_version(), ssl.OPENSSL_VERSION.split()[1])"
    python_version, openssl_version = run(contents / "discovery", "-P", "-c", code).split()
    assert conda["python"]["cpe"].startswith(f"cpe:2.3:a:python:python:{python_version}:")
    assert conda["openssl"]["cpe"].startswith(f"cpe:2.3:a:openssl:openssl:{openssl_version}:")
    assert f"OpenSSL {generic['openssl']['version']} ".encode() in next(contents.rglob("_rust.*.so")).read_bytes()


def test_bill_lists_the_libraries_of_the_web_interface(dist: Path, contents: Path) -> None:
    listed = {name: component["version"] for name, component in read_components(dist, "npm").items()}
    assert listed.items() <= json.loads((ROOT / "scripts/support/ui-packages/package.json").read_text())["dependencies"].items()
    static = contents / LIBRARIES / "discovery/features/ui/static"
    # hooks.js is part of Preact.
    scripts = {path.stem for path in static.glob("vendor/*.js")} - {"hooks"}
    assert set(listed) == scripts | {"@fontsource/b612", "@fontsource/ibm-plex-mono"}


# Linux archive


def run_main_job_in(root: DebianRoot, program: str, directory: Path, user: str = "root") -> None:
    cluster = Cluster(directory, 3, clients=1)
    for agent in cluster.agents:
        agent.program, agent.data_dir = [*root.prefix(user), program], Path("/var/lib/discovery", agent.name)
    run_main_job(cluster)


def test_archive_runs_the_main_job(dist: Path, root: DebianRoot, tmp_path: Path) -> None:
    run("tar", "-C", root.path / "opt", "-xzf", dist / ARCHIVE)
    run_main_job_in(root, "/opt/discovery/discovery", tmp_path)


def use_lazily_loaded_features(agent: Agent) -> None:
    assert agent.http("GET", "/v1/catalog/nodes?filter=Node+matches+%22unknown%22") == []
    assert b"process_resident_memory_bytes" in agent.http("GET", "/v1/agent/metrics?format=prometheus")
    assert agent.http("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "web", "Protocol": "http"})
    until(lambda: agent.http("GET", "/v1/agent/connect/ca/leaf/web")["CertPEM"], "a certificate")
    until(lambda: agent.dns("consul.service.consul").rr, "a DNS record")
    run_check(agent, "http", HTTP=f"http://{agent.address}:8500/v1/status/leader")
    run_check(agent, "grpc", GRPC=f"{agent.address}:8502")


def run_check(agent: Agent, name: str, **definition: object) -> str:
    """Register a check, wait until it passes, and return its output."""
    agent.http("PUT", "/v1/agent/check/register", {"Name": name, "Interval": "1s", **definition})
    until(lambda: agent.http("GET", "/v1/agent/checks")[name]["Status"] == "passing", f"the check {name} to pass")
    return agent.http("GET", "/v1/agent/checks")[name]["Output"]


def use_all_features(root: DebianRoot, tmp_path: Path, ca_directory: str, trust: str) -> None:
    """Run `/usr/bin/consul`. The command `trust` makes the system trust the CA `ca_directory/company.pem`."""
    assert not list(root.path.glob("usr/bin/python*"))
    (directory := root.path / ca_directory).mkdir(parents=True)
    Ca(directory, "company").issue("agent", "web.example")
    root.run(f"cd /{ca_directory}; {trust}")
    files = f'cert_file = "/{ca_directory}/agent.pem" key_file = "/{ca_directory}/agent.key"'
    settings = f'ports {{ https = 8501 }} tls {{ https {{ {files} }} }} telemetry {{ prometheus_retention_time = "1m" }}'
    agent = SqlAgent(tmp_path, "archive", "-server", "-bootstrap", "-grpc-port=8502", "-enable-script-checks", f"-hcl={settings}")
    agent.data_dir = Path("/var/lib/discovery")
    agent.flags += ('-hcl=connect { enabled = true } history { retention = "1d" }',)
    with started(agent, *root.prefix(), "/usr/bin/consul"):
        address = f"-http-addr={agent.address}:8500"
        use_lazily_loaded_features(agent)
        root.run(
            f"consul kv put {address} größe 1; consul snapshot save {address} /backup.snap; consul kv delete {address} größe"
        )
        assert root.run(f"consul snapshot restore {address} /backup.snap >&2; consul kv get {address} größe") == "1\n"
        run_check(agent, "https", HTTP=f"https://{agent.address}:8501/v1/status/leader", TLSServerName="web.example")
        assert f"Revision {__version__} (discovery)" in run_check(agent, "script", Args=["consul", "version"])
        statement = "SELECT check_id FROM check_history WHERE check_id = 'script' AND status = 'passing' AND time <= now()"
        until(lambda: agent.query(statement), "the check in the history")
        assert "archive" in root.run(f"consul sql {address} 'SELECT name, now() FROM nodes'")
        agent.http("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80, "Connect": {"SidecarService": {}}})
        with subscribe(agent, "web-sidecar-proxy", LISTENERS) as (_, responses):
            assert next(responses).resources
        envoy = root.run(f"consul connect envoy {address} -grpc-addr=https://{agent.address}:8502 -sidecar-for=web -bootstrap")
        assert (directory / "company.pem").read_text().splitlines()[-2] in envoy
        assert "Traceback" not in agent.log()


def test_archive_runs_all_features_on_the_oldest_glibc(dist: Path, tmp_path: Path) -> None:
    """The system has only glibc, Bash as its shell, coreutils, and Red Hat's file of CAs."""
    glibc = install_oldest_glibc(tmp_path / "programs", platform.machine(), "bash", "coreutils")
    root = DebianRoot(glibc, tmp_path / "root")
    script = """
        mkdir -p dev opt proc tmp; mknod -m 666 dev/null c 1 3; mknod -m 666 dev/urandom c 1 9
        cp -a ../programs/bin ../programs/lib opt; rm -f opt/lib/libstdc++*
        rm -rf bin usr/bin; ln -s opt/bin bin; ln -s ../opt/bin usr/bin
        ln -sf bash opt/bin/sh; ln -s /opt/discovery/discovery opt/bin/consul
    """
    run("sh", "-ec", script, directory=root.path)
    run("tar", "-C", root.path / "opt", "-xzf", dist / ARCHIVE)
    assert f"version {OLDEST_GLIBC}." in root.run("/lib64/libc.so.6")
    assert root.run("/opt/discovery/etcd --version").startswith("etcd Version: 3.")
    use_all_features(root, tmp_path, "etc/pki/ca-trust/extracted/pem", "cp company.pem tls-ca-bundle.pem")


def test_package_runs_all_features_on_debian_11(dist: Path, tmp_path: Path) -> None:
    with package_registries():
        bootstrap(tmp_path / "debian", "bullseye", os.environ.get("DEBIAN_11_MIRROR") or require_debian()[1], "ca-certificates")
    root = DebianRoot(tmp_path / "debian", tmp_path / "root")
    shutil.copy(next(dist.glob("*.deb")), root.path / "discovery.deb")
    root.run("dpkg --install /discovery.deb; ln -s discovery /usr/bin/consul")
    use_all_features(root, tmp_path, "usr/local/share/ca-certificates/company", "cp company.pem ca.crt; update-ca-certificates")
    root.run("dpkg --purge discovery; test ! -e /usr/lib/discovery")


@pytest.mark.parametrize("own", ["app.mode=1 MY-TOKEN=x", "LC_CTYPE=C LANG=de_DE.ISO-8859-1", "PYTHONMALLOC=bad PYTHONHOME=/opt"])
def test_bundle_and_child_processes_do_not_affect_each_other(own: str, dist: Path, build: Path, tmp_path: Path) -> None:
    root = DebianRoot(build / "root", tmp_path / "root")
    run("tar", "-C", root.path / "opt", "-xzf", dist / ARCHIVE)
    root.run("mkdir /modules; cd /modules; echo 'raise SystemExit(1)' | tee os.py ssl.py socket.py libssl.so.3 libstdc++.so.6")
    root.run("ln -s /opt/discovery/discovery /usr/bin/consul")
    prefix = [*root.prefix(), *own.split(), "PYTHONPATH=/modules", "LD_LIBRARY_PATH=/modules"]
    variables = set(run(*prefix, "env").split())
    agent = Agent(tmp_path, "environment", "-dev", "-enable-script-checks")
    with started(agent, *prefix, "consul"):
        assert agent.http("GET", "/v1/catalog/nodes?filter=Node+matches+%22unknown%22") == []
        assert agent.process is not None
        assert Path(f"/proc/{agent.process.pid}/comm").read_text() == "consul\n"
        assert set(run_check(agent, "env", Args=["env"]).split()) == variables
        # `lock` starts its command through a helper process.
        lock = [*prefix, "consul", "lock", f"-http-addr={agent.address}:8500", "-shell=false", "key"]
        assert {line for line in run(*lock, "env").split() if not line.startswith("CONSUL_")} == variables
        assert run(*lock, "echo", "é€") == "é€\n"


@pytest.mark.parametrize(
    ("file", "variables", "is_trusted"),
    [
        ("etc/ssl/certs/ca-certificates.crt", [], True),
        ("etc/ssl/certs/ca-certificates.crt", ["SSL_CERT_DIR=/opt"], True),
        ("etc/ssl/certs/ca-certificates.crt", ["SSL_CERT_FILE=/dev/null"], False),
        ("etc/ssl/ca-bundle.pem", [], True),
        ("etc/company.pem", ["SSL_CERT_FILE=/etc/company.pem"], True),
        ("etc/company.pem", [], False),
    ],
)
def test_bundle_trusts_the_ca_file_of_the_system_unless_overridden(
    file: str, variables: list[str], is_trusted: bool, contents: Path, build: Path, tmp_path: Path
) -> None:
    root = DebianRoot(build / "root", tmp_path / "root")
    run("cp", "--archive", "--link", contents, root.path / "opt")
    run("install", "-D", Ca(tmp_path).file, root.path / file)
    code = "import ssl; print(len(ssl.create_default_context().get_ca_certs()))"
    assert int(run(*root.prefix(), *variables, "/opt/discovery/discovery", "-P", "-c", code)) == is_trusted


def test_archive_starts_range_processes(dist: Path, root: DebianRoot, tmp_path: Path) -> None:
    run("tar", "-C", root.path / "opt", "-xzf", dist / ARCHIVE)
    cluster = RangeCluster(tmp_path)
    for server in cluster.servers:
        server.program = [*root.prefix(), "/opt/discovery/discovery"]
    with run_ranges(cluster, "ranged/"):
        assert cluster.servers[0].put("ranged/key", b"1")
        cluster.servers[1].wait_for_value("ranged/key", b"1")


async def test_archive_joins_through_both_cloud_providers(dist: Path, root: DebianRoot, tmp_path: Path) -> None:
    run("tar", "-C", root.path / "opt", "-xzf", dist / ARCHIVE)
    aws = FakeAws()
    aws.app.router.add_get("/api/v1/namespaces/default/pods", list_one_pod)
    async with test_utils.TestServer(aws.app) as server:
        url = f"http://127.0.0.1:{server.port}"
        shutil.copy(write_kubeconfig(tmp_path, 0, {}, {"server": url}), root.path / "kubeconfig")
        entry = f"provider=aws tag_key=role tag_value=server region={REGION} access_key_id=AKIA secret_access_key={SECRET}"
        aws.instances = [Instance("127.0.0.2")]
        entries = (f"{entry} endpoint={url}", f"{entry} service=ecs endpoint={url}/ecs", "provider=k8s kubeconfig=/kubeconfig")
        agent = Agent(tmp_path, "cloud", "-dev", *(f"-retry-join={each}" for each in entries))
        with started(agent, *root.prefix(), "/opt/discovery/discovery"):
            await asyncio.to_thread(until, lambda: re.search("servers=127.0.0.3|Cannot discover", agent.log()), "the lookups")
            assert "Cannot discover" not in agent.log()
            assert agent.log().count("servers=127.0.0.2") >= 2


async def list_one_pod(_request: web.Request) -> web.Response:
    return web.json_response({"items": [{"metadata": {}, "status": {"phase": "Running", "podIP": "127.0.0.3"}}]})


# Debian package and rpm


def build_small_package(kind: str, version: str, directory: Path) -> Path:
    """Return a package of this kind, `debian` or `rpm`, whose program does nothing. It has an additional file `obsolete`."""
    (program := directory / version / "program").mkdir(parents=True)
    for name in ("discovery", "discovery.service", "LICENSE", "obsolete"):
        (program / name).write_text("#!/bin/sh\n")
    (program / "discovery").chmod(0o755)
    run(PACKAGING / kind / "build-package", program, version, program.parent)
    return next(program.parent.glob("discovery*"))


def provide_fedora_packages(root: DebianRoot, directory: Path) -> None:
    """Tell rpm that the system has Fedora's basic packages, so that it can check requirements."""
    provided = f"/bin/sh, coreutils, glibc = {OLDEST_GLIBC}, shadow-utils"
    (spec := directory / "base.spec").write_text(
        f"Name: base\nVersion: 1\nRelease: 1\nSummary: -\nLicense: -\nProvides: {provided}\n%description\n%files\n"
    )
    run("rpmbuild", "-bb", f"--define=_topdir {directory}", f"--define=_dbpath {directory}/database", spec)
    shutil.copy(next(directory.glob("RPMS/*/*.rpm")), root.path / "base.rpm")
    root.run("rpm --install /base.rpm")


def test_package_runs_the_main_job(dist: Path, root: DebianRoot, tmp_path: Path) -> None:
    shutil.copy(next(dist.glob("*.deb")), root.path / "discovery.deb")
    root.run("dpkg --install /discovery.deb")
    run_main_job_in(root, "/usr/bin/discovery", tmp_path, "discovery")


def test_rpm_runs_the_main_job(dist: Path, installers: DebianRoot, tmp_path: Path) -> None:
    provide_fedora_packages(installers, tmp_path)
    shutil.copy(next(dist.glob("*.rpm")), installers.path / "discovery.rpm")
    installers.run("rpm --install /discovery.rpm")
    run_main_job_in(installers, "/usr/bin/discovery", tmp_path, "discovery")
    installers.run("rpm --verify discovery")


def query_rpm(package: Path, *options: str) -> list[str]:
    return run("rpm", f"--dbpath={package.parent.parent}/database", "--query", "--package", package, *options).splitlines()


def test_rpm_has_the_files_of_the_debian_package(dist: Path, tmp_path: Path) -> None:
    [deb], [rpm] = dist.glob("*.deb"), dist.glob("*.rpm")
    run("dpkg-deb", "--extract", deb, tmp_path)
    (tmp_path / "lib/systemd").rename(tmp_path / "usr/lib/systemd")
    (tmp_path / "usr/share/zsh/vendor-completions").rename(tmp_path / "usr/share/zsh/site-functions")
    expected = run("find", tmp_path, "!", "-type", "d", "-printf", "%M root:root %s /%P\n").splitlines()
    files = query_rpm(rpm, "--queryformat=[%{FILEMODES:perms} %{FILEUSERNAME}:%{FILEGROUPNAME} %{FILESIZES} %{FILENAMES}\n]")
    assert {file for file in files if not file.startswith("drwxr-xr-x root:root ")} == set(expected)
    assert {file.split()[0] for file in expected} == {"-rw-r--r--", "-rwxr-xr-x", "lrwxrwxrwx"}
    # The letters stand for %config(noreplace).
    assert "cn /etc/discovery/00-defaults.hcl" in query_rpm(rpm, "--queryformat=[%{FILEFLAGS:fflags} %{FILENAMES}\n]")


def test_rpm_neither_provides_nor_requires_its_libraries(dist: Path) -> None:
    [rpm] = dist.glob("*.rpm")
    required = {line for line in query_rpm(rpm, "--requires") if not line.startswith("rpmlib(")}
    assert required == {"/bin/sh", "coreutils", f"glibc >= {OLDEST_GLIBC}", "shadow-utils"}
    assert {re.split("[ (]", line)[0] for line in query_rpm(rpm, "--provides")} <= {"discovery", "config"}


def test_packages_sort_earlier_versions_first(tmp_path: Path) -> None:
    require("dpkg-deb", "rpmbuild")
    for versions in pairwise(("0.2.9", "0.3.0.dev2", "0.3.0.dev10", "0.3.0rc1", "0.3.0", "0.3.1.dev0")):
        directory = tmp_path / versions[0]
        debs = [run("dpkg-deb", "--field", build_small_package("debian", one, directory / "deb"), "Version") for one in versions]
        run("dpkg", "--compare-versions", debs[0].strip(), "lt", debs[1].strip())
        rpms = [query_rpm(build_small_package("rpm", one, directory / "rpm"), "--queryformat=%{VERSION}")[0] for one in versions]
        assert run("rpm", "--eval", f"%{{lua: print(rpm.vercmp('{rpms[0]}', '{rpms[1]}'))}}") == "-1\n"


@pytest.mark.parametrize(
    ("kind", "suffix", "install", "remove"),
    [("debian", "deb", "dpkg --install", "dpkg --purge"), ("rpm", "rpm", "rpm -U", "rpm -e")],
    ids=["debian", "rpm"],
)
def test_package_installs_upgrades_and_removes(
    kind: str, suffix: str, install: str, remove: str, dist: Path, installers: DebianRoot, tmp_path: Path
) -> None:
    root = installers

    def list_changes(command: str) -> list[str]:
        log = root.run(f": >/systemctl.log; {command} >&2; cat /systemctl.log")
        return [" ".join(word for word in line.split() if not word.startswith("-")) for line in log.splitlines()]

    def read_directories() -> list[str]:
        return root.run("stat -c '%a %U:%G' /etc/discovery /var/lib/discovery").splitlines()

    provide_fedora_packages(root, tmp_path)
    shutil.copy(build_small_package(kind, "0.0.1", tmp_path), root.path / f"earlier.{suffix}")
    shutil.copy(next(dist.glob(f"*.{suffix}")), root.path / f"current.{suffix}")
    root.run(f"{install} /earlier.{suffix}")
    assert read_directories() == ["750 root:discovery", "750 discovery:discovery"]
    assert root.run("getent passwd discovery").endswith(":/var/lib/discovery:/usr/sbin/nologin\n")

    (root.path / "usr/bin/systemctl").write_text(SYSTEMCTL)
    root.run("chmod 755 /usr/bin/systemctl; mkdir -p /run/systemd/system")
    if kind == "rpm":
        root.run("rm /usr/bin/deb-systemd-invoke")
    link = "/etc/systemd/system/multi-user.target.wants/discovery.service"
    root.run(f"mkdir -p $(dirname {link}); ln -s /usr/lib/systemd/system/discovery.service {link}")
    root.run("echo '# changed' >>/etc/discovery/00-defaults.hcl; chmod 700 /etc/discovery; touch /var/lib/discovery/data")
    changes = list_changes(f"{install} /current.{suffix}")
    assert changes[-2:] == ["daemon-reload", "restart discovery.service"]
    assert all(change.startswith("daemon-reload") for change in changes[:-1])
    assert read_directories() == ["700 root:discovery", "750 discovery:discovery"]
    assert __version__ in root.run(f"test -e {link}; grep -q changed /etc/discovery/00-defaults.hcl; discovery version")

    assert list_changes(f"{remove} discovery")[:2] == ["stop discovery.service", "daemon-reload"]
    root.run(f"test ! -e /usr/lib/discovery; test ! -L /usr/bin/discovery; test ! -L {link}")
    root.run("test -e /var/lib/discovery/data", "discovery")


def test_package_lets_an_existing_user_read_the_configuration(root: DebianRoot, tmp_path: Path) -> None:
    shutil.copy(build_small_package("debian", "0.0.1", tmp_path), root.path / "discovery.deb")
    root.run("useradd --gid users discovery; dpkg --install /discovery.deb")
    assert root.run("id -nG discovery") == "users discovery\n"


def test_package_runs_a_server_and_preserves_its_data(dist: Path, root: DebianRoot, tmp_path: Path) -> None:
    shutil.copy(next(dist.glob("*.deb")), root.path / "discovery.deb")
    root.run("dpkg --install /discovery.deb")
    assert root.run("stat -c '%a %U:%G' /etc/discovery /var/lib/discovery") == "750 root:discovery\n750 discovery:discovery\n"
    root.run("cd /usr/share; ls man/man1/discovery.1.gz bash-completion/*/discovery zsh/*/_discovery fish/*/discovery.fish")
    unit = (root.path / "usr/lib/systemd/system/discovery.service").read_text()
    agent = Agent(tmp_path, "package", "-server", "-bootstrap", *re.findall("ExecStart=.* agent (.*)", unit))
    agent.data_dir = Path("/var/lib/discovery")
    (root.path / "etc/discovery/agent.hcl").write_text(f'bind_addr = "{agent.address}"')
    root.run("cd /root; discovery init a; ls prometheus/agent-alerts.yml prometheus/dashboard.json a/resolver/unbound.conf")
    root.run(re.findall("ExecReload=(.* validate .*)", unit)[0], "discovery")
    with started(agent, *root.prefix("discovery"), "/usr/bin/discovery"):
        root.run(f"discovery kv put -http-addr={agent.address}:8500 größe 1")
    root.run("dpkg --purge discovery; test ! -e /usr/lib/discovery; dpkg --install /discovery.deb")
    with started(agent, *agent.program):
        agent.wait_for_value("gr%C3%B6%C3%9Fe", b"1")


def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    require("systemd-analyze")
    unit = tmp_path / "discovery.service"
    unit.write_text((ROOT / "packaging/discovery.service").read_text().replace("/usr/bin/discovery", sys.executable))
    done = subprocess.run(["systemd-analyze", "verify", "--man=no", unit], capture_output=True, text=True, check=True)
    assert unit.name not in done.stderr


# Wheel
