"""The operator's edits under the routine procedures, in the working directory and on the machines.

The machines are directories, and `ssh` is replaced. `tests/release/docs/test_credentials.py` runs the procedures on a real
cluster.
"""

import errno
import json
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import yaml

from discovery.cli.commands.tls import TLS
from discovery.cli.init.cluster_files import create_gossip_key
from discovery.cli.init.command import INIT
from discovery.cli.init.generated_files import list_settings
from discovery.cli.init.prometheus_servers import describe_remaining_steps, replace_servers
from discovery.cli.init.recommended_config import NOTICE, Cluster, format_prometheus
from tests.compatibility.upgrade.releases import build_release
from tests.framework.command_line import read_working_directory
from tests.release import PREVIOUS_COMMIT
from tests.release.docs.pages import DOCS
from tests.release.docs.steps import build_sections
from tests.unit.config.helpers import load_fragments

SERVERS = ["10.77.0.1", "10.77.0.2", "10.77.0.3"]
CLIENT = "10.77.0.5"
OPTIONS = ["-history-prefix=app/", "-backup-dir=/mnt/backups", "-config-dir=/srv/discovery", f"-client={CLIENT}"]
OTHER_EDITS = ['service { name = "web", port = 8080 }', 'autopilot { redundancy_zone_tag = "zone" }']
SUGGESTION = re.compile(r"(?m)^#(?=\w)")
PROMETHEUS = Path("prometheus/prometheus.yml")


@pytest.fixture(autouse=True)
def working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("work", "bin"):
        (tmp_path / name).mkdir()
    (tmp_path / "bin/ssh").write_text('#!/bin/sh\nexec sh -c "$2"\n')
    (tmp_path / "bin/ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setattr(
        "discovery.api_client.client._connect", Mock(side_effect=OSError(errno.ENETUNREACH, "Network is unreachable"))
    )


def run_released_init(directory: Path) -> Path:
    command = [*build_release(PREVIOUS_COMMIT).prefix, sys.executable, "-m", "discovery", "init", *OPTIONS, *SERVERS]
    subprocess.run(command, cwd=directory, check=True, capture_output=True)
    return directory


@pytest.fixture(scope="module")
def released_directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory that the previous release has written."""
    return run_released_init(tmp_path_factory.mktemp("folder"))


@pytest.fixture(params=["current", "released", "without checksums"])
def any_directory(request: pytest.FixtureRequest) -> None:
    if request.param == "released":
        shutil.copytree(request.getfixturevalue("released_directory"), ".", dirs_exist_ok=True)
    else:
        assert INIT([*OPTIONS, *SERVERS]) == 0
    if request.param == "without checksums":
        Path("checksums.json").unlink()


def copy(directory: str, machine: str = "") -> subprocess.CompletedProcess[str]:
    target = Path("../machines", machine or directory)
    target.mkdir(parents=True, exist_ok=True)
    return subprocess.run(["sh", "operator/copy.sh", directory, "root@host", target], capture_output=True, text=True, check=False)


def append(path: Path | str, text: str) -> None:
    with Path(path).open("a") as file:
        file.write(text)


def change_gossip_key() -> str:
    record = json.loads(Path("cluster.json").read_text()) | {"gossip_key": (key := create_gossip_key())}
    Path("cluster.json").write_text(json.dumps(record))
    return key


def load(directory: Path | str, *fragments: str) -> Any:
    return load_fragments(*fragments, paths=[Path(directory)]).options


class Procedures:
    """The steps of the documented procedures that change files."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.servers, self.clients, self._monkeypatch = list(SERVERS), [CLIENT], monkeypatch
        self._addresses = (f"10.77.1.{number}" for number in range(1, 99))

    def list_all(self) -> list[Callable[[], None]]:
        return [self.upgrade, self.rotate_key, self.replace_server, self.replace_tokens, self.renew, self.add_client]

    def upgrade(self) -> None:
        assert INIT(["-overwrite", *self.servers]) == 0

    def rotate_key(self) -> None:
        key = change_gossip_key()
        self.upgrade()
        assert load(CLIENT).encrypt == key

    def replace_server(self) -> None:
        """Run the commands of the page that change the cluster directory, with the current addresses."""
        sections = build_sections((DOCS / "operations/servers.md").read_text())
        addresses = [*self.servers, next(self._addresses)]
        commands = re.sub(r"10\.0\.0\.([1-4])", lambda shown: addresses[int(shown[1]) - 1], "".join(sections.values()))
        for command in re.findall(r"(?m)^(?:discovery init|cp) .*", commands):
            match command.split():
                case ["discovery", "init", flag] if flag == f"-retire={addresses[0]}":
                    # The command needs a cluster. It ends by moving the directory aside.
                    shutil.move(addresses[0], tempfile.mkdtemp(prefix="retired_", dir="."))
                case ["discovery", "init", *arguments]:
                    assert INIT(arguments) == 0
                case arguments:
                    subprocess.run(arguments, check=True)
        self.servers = addresses[1:]

    def replace_tokens(self) -> None:
        cluster = Mock()
        cluster.with_token().get().configure_mock(status=200, json=lambda object_hook: {"AccessorID": "old"})
        cluster.put().json = lambda object_hook: {"SecretID": os.urandom(18).hex()}
        with self._monkeypatch.context() as patch:
            patch.setattr("discovery.cli.init.command.create_operator_client", Mock(return_value=cluster))
            assert INIT([f"-replace-token={name}" for name in ("management", "agent", "dns", "metrics", CLIENT)]) == 0

    def renew(self) -> None:
        assert TLS(["cert", "renew"]) == 0

    def add_client(self) -> None:
        assert INIT([f"-client={next(self._addresses)}", *self.servers]) == 0


def list_suggestions(path: Path) -> list[str]:
    """Return the suggestions of a generated file, for a machine on which the test's interface exists."""
    lines = [line[1:] for line in path.read_text().splitlines() if SUGGESTION.match(line)]
    return [re.sub(r"\{\{ GetInterfaceIP `\w+` \}\}", "10.77.9.9", line) for line in lines]


def list_page_edits() -> list[str]:
    """Return the settings that the pages on deployment, servers and backups put into `site.hcl`."""
    pattern = re.compile(r'(?ms)^```hcl title="10\.0\.0\.[1-3]/site\.hcl"\n(.*?)^```$')
    pages = [DOCS / "operations" / name for name in ("deploy.md", "servers.md", "backups.md")]
    return [found[1] for page in pages for found in pattern.finditer(page.read_text())]


def test_each_suggestion_changes_the_loaded_configuration() -> None:
    assert INIT([*OPTIONS, *SERVERS]) == 0
    for directory in (SERVERS[0], CLIENT):
        site = Path(directory, "site.hcl")
        before, suggestions = load(directory), list_suggestions(site)
        assert suggestions
        for suggestion in suggestions:
            site.write_text(suggestion)
            in_file = load(directory)
            site.write_text("")
            # A fragment is merged after all files.
            assert before != in_file == load(directory, suggestion)


@pytest.mark.usefixtures("any_directory")
def test_replacement_stops_at_an_edit_in_the_directory_of_the_old_server(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    append(path := Path(SERVERS[0], "server.hcl"), 'log_level = "debug"\n')
    with pytest.raises(AssertionError):
        Procedures(monkeypatch).replace_server()
    assert '+ log_level = "debug"' in capsys.readouterr().err
    assert "log_level" in path.read_text()


@pytest.mark.usefixtures("any_directory")
def test_run_names_each_file_of_the_operator_that_it_creates_again(capsys: pytest.CaptureFixture[str]) -> None:
    assert INIT(["-overwrite", "-client=10.77.0.6", *SERVERS]) == 0
    assert "was missing" not in capsys.readouterr().err
    lost = [Path(SERVERS[0], "site.hcl"), Path(CLIENT, "site.hcl"), PROMETHEUS]
    for path in lost:
        path.unlink()
    assert INIT(SERVERS) == 0
    assert sorted(re.findall(r"Note: (\S+) was missing", capsys.readouterr().err)) == sorted(map(str, lost))


def test_each_file_names_its_owner_and_only_the_operators_invite_edits() -> None:
    assert INIT(SERVERS) == 0
    for path in Path().glob("*/**/*"):
        if path.suffix in (".hcl", ".yml", ".sh", ".conf"):
            is_operators, text = path.name in ("site.hcl", "prometheus.yml"), path.read_text()
            assert text.startswith("# This file is yours" if is_operators else NOTICE), path
            assert is_operators or not re.search(r"(?im)^ *#(\w|.*\b(name one|add for example|add \W)|.*\bis for slow)", text), (
                path
            )


def test_pages_edit_no_file_of_init() -> None:
    own = r"(server\.hcl|client\.hcl|secrets\.hcl|env\.sh|(agent|raft|\*)-alerts\.yml)"
    for page in DOCS.rglob("*.md"):
        assert not re.search(
            rf"(sed -i [^`\n]*|(>>? ?|title=.)(10\.|\$|client|operator|prometheus)\S*){own}", page.read_text()
        ), page


@pytest.mark.usefixtures("any_directory")
@pytest.mark.parametrize(
    ("any_directory", "place"),
    [
        ("released", "../machines"),
        *(
            pytest.param(*case, marks=pytest.mark.long)
            for case in (
                ("released", "."),
                ("current", "."),
                ("current", "../machines"),
            )
        ),
    ],
    indirect=["any_directory"],
)
def test_suggested_edits_survive_each_procedure_twice(place: str, monkeypatch: pytest.MonkeyPatch) -> None:
    procedures = Procedures(monkeypatch)
    server, directories = SERVERS[2], (SERVERS[2], CLIENT, "prometheus")
    for directory in directories:
        shutil.copytree(directory, Path("../machines", directory))
    procedures.upgrade()
    assert [copy(directory).stderr for directory in directories] == [""] * 3
    assert len(list_page_edits()) >= 2
    for directory in (*SERVERS, CLIENT) if place == "." else (server, CLIENT):
        site = Path(place, directory, "site.hcl")
        edits = [*list_suggestions(site), *([*list_page_edits(), *OTHER_EDITS] if directory != CLIENT else ())]
        # A file may have each block only once.
        append(site, "\n".join({edit.split()[0]: edit for edit in edits}.values()))
    (alerting,) = (line[1:] for line in format_prometheus(Cluster(())).splitlines() if SUGGESTION.match(line))
    text = Path(place, PROMETHEUS).read_text().replace("sample_limit: 20000", "sample_limit: 7")
    Path(place, PROMETHEUS).write_text(text.replace("\nrule_files:", f"\n{alerting}\nrule_files:"))

    def read_settings(directory: Path) -> list[object]:
        options = load(directory)
        kept = ("backup", "history", "performance", "dns_config", "bind_addr", "services", "node_meta", "autopilot", "tls")
        return [getattr(options, key) for key in kept]

    expected = {directory: read_settings(Path(place, directory)) for directory in (server, CLIENT)}
    assert load(Path(place, server)).history.kv_prefixes == ("app/", "config/")
    for procedure in procedures.list_all() * 2:
        procedure()
        assert [copy(directory).stderr for directory in directories] == [""] * 3
        assert {directory: read_settings(Path("../machines", directory)) for directory in expected} == expected
        on_machine, in_directory = load(f"../machines/{CLIENT}"), load(CLIENT)
        assert (on_machine.encrypt, on_machine.acl) == (in_directory.encrypt, in_directory.acl)
        assert list(on_machine.retry_join) == procedures.servers
        prometheus = yaml.safe_load(Path("../machines", PROMETHEUS).read_text())
        job, services = prometheus["scrape_configs"]
        assert (prometheus["alerting"], services["sample_limit"]) == (yaml.safe_load(alerting)["alerting"], 7)
        addresses = [f"{host}:8501" for host in procedures.servers]
        assert job["static_configs"] == [{"targets": addresses}]
        assert [source["url"].split("/")[2] for source in services["http_sd_configs"]] == addresses
    if place == ".":
        assert read_settings(Path(procedures.servers[-1])) == expected[server]


def generate_edits(data: bytes, choices: random.Random) -> Iterator[bytes]:
    """Yield a file with a setting added, with one removed, with one changed, and cut off."""
    lines = data.splitlines(keepends=True)
    # The tokens and the name of a single host are read from its file, so a change of them is kept.
    own = (b"#", b"agent_recovery", b"agent =", b"node_name", b"datacenter")
    index = choices.choice([number for number, line in enumerate(lines) if line.strip() and not line.strip().startswith(own)])
    before, line, after = b"".join(lines[:index]), lines[index], b"".join(lines[index + 1 :])
    yield before + b'log_level = "warn"\n' + line + after
    yield before + after
    yield before + re.sub(rb"(\w)(\W*)$", rb"\g<1>7\2", line) + after if re.search(rb"\w", line) else before + b"]\n" + after
    yield before + b'"\xff'


@pytest.mark.usefixtures("any_directory")
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 10))])
def test_edit_in_a_file_of_init_stops_the_run_and_changes_nothing(seed: int, capsys: pytest.CaptureFixture[str]) -> None:
    names = ("server.hcl", "secrets.hcl", "resolver/unbound.conf")
    paths = [*(Path(SERVERS[1], name) for name in names), Path(CLIENT, "client.hcl"), Path("client/secrets.hcl")]
    paths += map(Path, ("operator/env.sh", "prometheus/raft-alerts.yml", "prometheus/discovery.token"))
    for path in paths:
        original = path.read_bytes()
        for edited in generate_edits(original, random.Random(f"{seed} {path}")):
            path.write_bytes(edited)
            before = read_working_directory()
            capsys.readouterr()
            assert INIT(["-overwrite", *SERVERS, "10.77.0.4"]) == 1, edited
            assert re.search(rf"(?m)^  {path}\n +[-+] ", capsys.readouterr().err)
            assert read_working_directory() == before
        path.write_bytes(b"# A comment\n" + original if path.suffix != ".token" else original)
    assert INIT(["-overwrite", *SERVERS, "10.77.0.4"]) == 0


@pytest.mark.usefixtures("any_directory")
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('"10.77.0.3"]', '"10.77.0.3", "seed.example.com"]'),
        (', "10.77.0.3"]', "]"),
        ("\ndomain ", '\nretry_join_wan = ["10.9.9.9"]\ndomain '),
        ("/mnt/backups", "/mnt/other"),
        ('["app/"]', '["app/", "config/"]'),
    ],
)
def test_edit_of_a_value_that_init_fills_in_is_shown(old: str, new: str, capsys: pytest.CaptureFixture[str]) -> None:
    path = Path(SERVERS[0], "server.hcl")
    path.write_text(edited := path.read_text().replace(old, new))
    assert INIT(SERVERS) == 0
    assert INIT(["-overwrite", *SERVERS]) == 1
    (line,) = set(list_settings(edited.encode())) - set(list_settings(edited.replace(new, old, 1).encode())) or {"retry_join"}
    assert f"+ {line}" in capsys.readouterr().err
    assert INIT(["-overwrite", "-discard-edits", *SERVERS]) == 0
    assert Path("replaced_1", path).read_text() == edited != path.read_text()


@pytest.mark.usefixtures("any_directory")
def test_options_of_a_run_without_overwrite_remain() -> None:
    assert INIT(["-backup-dir=/mnt/new", "-history-prefix=new/", *SERVERS, "10.77.0.4"]) == 0
    assert INIT(["-overwrite", *SERVERS, "10.77.0.4"]) == 0
    options = load("10.77.0.4")
    assert (options.backup.directory, options.history.kv_prefixes) == ("/mnt/new", ("new/",))


@pytest.mark.usefixtures("any_directory")
def test_callers_are_on_unless_the_operator_has_turned_them_off() -> None:
    append(Path(CLIENT, "site.hcl"), "callers { enabled = false }\n")
    assert INIT(["-overwrite", *SERVERS]) == 0
    assert [load(directory).callers.enabled for directory in (*SERVERS, "client", CLIENT)] == [True] * 4 + [False]


@pytest.mark.long
def test_previous_release_accepts_the_files() -> None:
    assert INIT([f"-config-dir={Path(SERVERS[0]).absolute()}", *SERVERS]) == 0
    command = [*build_release(PREVIOUS_COMMIT).prefix, sys.executable, "-m", "discovery", "validate"]
    for directory in (SERVERS[0], "client"):
        Path(directory, "site.hcl").write_text('bind_addr = "10.77.0.1"')
        subprocess.run([*command, directory], check=True)


def test_copy_stops_at_a_conflict_and_removes_only_its_own_stale_files() -> None:
    assert INIT(SERVERS) == 0
    machine = Path("../machines/web")
    Path("client/old.hcl").write_text("")
    assert copy("client", "web").returncode == 0
    (machine / "mine.hcl").write_text("")
    append(machine / "site.hcl", 'log_level = "warn"\n')
    append("client/site.hcl", 'log_level = "debug"\n')
    Path("client/old.hcl").unlink()
    result = copy("client", "web")
    assert (result.returncode, '< log_level = "warn"' in result.stderr) == (1, True)
    assert ((machine / "old.hcl").exists(), load(machine).log_level.lower()) == (True, "warn")
    (machine / "site.hcl").unlink()
    assert copy(SERVERS[0], "web").returncode == 0
    assert {path.name for path in machine.glob("*.hcl")} == {"mine.hcl", "secrets.hcl", "server.hcl", "site.hcl"}


def test_first_copy_shows_an_edit_on_the_machine() -> None:
    assert INIT(SERVERS) == 0
    machine = shutil.copytree("prometheus", Path("../machines/prometheus"))
    append(machine / "prometheus.yml", "alerting: {}\n")
    assert INIT(["-overwrite", *SERVERS, "10.77.0.4"]) == 0
    result = copy("prometheus")
    assert (result.returncode, result.stderr.count("conflicts"), "< alerting: {}" in result.stderr) == (1, 1, True)


def test_servers_in_another_layout_are_left_to_the_operator() -> None:
    old, new = ["a:8501", "b:8501", "c:8501"], ["b:8501", "c:8501", "d:8501"]
    text = format_prometheus(Cluster(("a", "b", "c")))
    assert not describe_remaining_steps(replace_servers(text, old, new), old, new)
    text = text.replace(json.dumps(old), "".join(f"\n    - {address}" for address in old))
    assert describe_remaining_steps(replace_servers(text, old, new), old, new) == ["remove a:8501", "add d:8501"]


@pytest.mark.usefixtures("any_directory")
def test_edit_is_shown_with_its_blocks(capsys: pytest.CaptureFixture[str]) -> None:
    path = Path(SERVERS[0], "server.hcl")
    path.write_text(path.read_text().replace("defaults {\n", 'defaults {\na = "}" # }\nb = 1\n', 1) + "c = 2\n")
    assert INIT(["-overwrite", *SERVERS]) == 1
    # Lines that the template has gained since an earlier release are shown too, after "-".
    added = re.findall(r"(?m)^      \+ (.*)", capsys.readouterr().err)
    assert added[1:] == ["b = 1  # in tls { defaults { } }", "c = 2"]
