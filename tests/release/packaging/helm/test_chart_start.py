"""The script with which the pods of the Helm chart start: no agent gets the data of another cluster."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from discovery.cli.init.recommended_config import format_secrets
from discovery.config.options import LAN_KEYRING
from tests.release.packaging.builds import PACKAGING

KEY, OTHER_KEY, ROTATED_KEY = (f"{letter * 40}+/A=" for letter in "abc")


class Pod:
    """Pod whose volume survives. In place of the agent, a script prints the data directory."""

    def __init__(self, directory: Path, role: str) -> None:
        self.volume, self._directory, self._role = directory / "volume", directory, role
        self.volume.mkdir()
        (directory / "docker-entrypoint.sh").write_text('#!/bin/sh\nprintf %s "$CONSUL_DATA_DIR"\n')
        (directory / "docker-entrypoint.sh").chmod(0o755)

    def run(self, key: str, installation: str) -> subprocess.CompletedProcess[str]:
        tokens = dict.fromkeys(("management", "agent", "dns", "metrics"), "token")
        (self._directory / "secrets.hcl").write_text(format_secrets(self._role, key, tokens, {}))
        variables = {"CONSUL_CONFIG_DIR": str(self._directory), "CONSUL_DATA_DIR": str(self.volume), "ROLE": self._role}
        variables |= {"INSTALLATION": installation, "PATH": f"{self._directory}:{os.environ['PATH']}"}
        command = ["sh", str(PACKAGING / "helm/discovery/files/start.sh")]
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)

    def start(self, key: str, installation: str) -> Path:
        """Return the data directory, with a keyring as an agent leaves it."""
        done = self.run(key, installation)
        assert (done.returncode, done.stderr) == (0, "")
        if not Path(done.stdout, LAN_KEYRING).exists():
            write_keyring(Path(done.stdout), key)
        return Path(done.stdout)

    def read_files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in self.volume.rglob("*") if path.is_file()}


def write_keyring(directory: Path, key: str) -> None:
    (directory / LAN_KEYRING).parent.mkdir(exist_ok=True)
    (directory / LAN_KEYRING).write_text(json.dumps([key]))


@pytest.mark.parametrize("role", ["server", "client"])
@pytest.mark.parametrize("key_in_secret", [KEY, ROTATED_KEY])
def test_data_stays_in_use_after_a_rotation(tmp_path: Path, role: str, key_in_secret: str) -> None:
    pod = Pod(tmp_path, role)
    directory = pod.start(KEY, "first")
    write_keyring(directory, ROTATED_KEY)
    assert pod.start(key_in_secret, "first") == directory


@pytest.mark.parametrize("role", ["server", "client"])
@pytest.mark.parametrize(("installation", "stored_key"), [("upgraded", KEY), ("upgraded", ROTATED_KEY), ("kept", KEY)])
def test_data_of_the_earlier_chart_stays_in_use(tmp_path: Path, role: str, installation: str, stored_key: str) -> None:
    pod = Pod(tmp_path, role)
    write_keyring(pod.volume, stored_key)
    assert pod.start(KEY, installation) == pod.start(KEY, installation) == pod.volume


@pytest.mark.parametrize(("key", "installation"), [(OTHER_KEY, "second"), (OTHER_KEY, "first"), (KEY, "second")])
def test_client_gets_an_empty_directory_in_another_cluster_and_keeps_the_first(
    tmp_path: Path, key: str, installation: str
) -> None:
    pod = Pod(tmp_path, "client")
    directory = pod.start(KEY, "first")
    files = pod.read_files()
    assert [path.name for path in Path(pod.run(key, installation).stdout).iterdir()] == ["key-hashes"]
    assert pod.start(KEY, "first") == directory
    assert files.items() <= pod.read_files().items()


@pytest.mark.parametrize(("key", "installation"), [(OTHER_KEY, "first"), (KEY, "first"), (OTHER_KEY, "kept")])
def test_client_ignores_a_directory_of_the_earlier_chart_in_another_cluster(tmp_path: Path, key: str, installation: str) -> None:
    pod = Pod(tmp_path, "client")
    write_keyring(pod.volume, KEY)
    assert pod.start(key, installation).parent == pod.volume


@pytest.mark.parametrize(
    ("first", "second"),
    [("first", "first"), ("first", "second"), ("upgraded", "upgraded"), (None, "first"), (None, "kept")],
)
def test_server_refuses_other_secrets_and_changes_nothing(tmp_path: Path, first: str | None, second: str) -> None:
    pod = Pod(tmp_path, "server")
    write_keyring(pod.start(KEY, first) if first else pod.volume, KEY)
    files = pod.read_files()
    done = pod.run(OTHER_KEY, second)
    assert (done.returncode, done.stdout, pod.read_files()) == (1, "", files)
    assert "restore the secrets of that cluster" in done.stderr
    assert pod.start(KEY, second) == pod.volume


@pytest.mark.parametrize("installation", ["kept", "upgraded"])
def test_client_finds_its_last_directory_if_the_secrets_were_restored_without_the_id(tmp_path: Path, installation: str) -> None:
    pod = Pod(tmp_path, "client")
    write_keyring(pod.volume, KEY)
    directories = [pod.start(KEY, "c"), pod.start(KEY, "a"), pod.start(OTHER_KEY, "b")]
    for time, directory in enumerate(directories):
        os.utime(directory / "key-hashes", (time, time))
    assert pod.start(KEY, installation) == directories[1]
