"""Scheduled backups of running servers."""

import json
from pathlib import Path

import pytest

from tests.framework.agents import SHORT_TIMEOUTS, Agent, Cluster, running
from tests.framework.waiting import until
from tests.unit.config.helpers import BASE, load_fragments, read_error


def configure(directory: Path, settings: str) -> str:
    return f'-hcl=backup {{ directory = "{directory}" {settings} }}'


def read_gauge(agent: Agent, name: str) -> float:
    gauges = agent.http("GET", "/v1/agent/metrics")["Gauges"]
    return next((float(gauge["Value"]) for gauge in gauges if gauge["Name"].endswith(f".backup.{name}")), -1.0)


@pytest.mark.processes("child processes")
def test_follower_recovers_from_failures_and_makes_restorable_backups(tmp_path: Path) -> None:
    directory, copies = tmp_path / "backups", tmp_path / "copies"
    directory.touch()
    command = json.dumps(["sh", "-c", f'ln "$DISCOVERY_BACKUP_FILE" {copies}/'])
    with running(
        Cluster(tmp_path, 2, flags=[SHORT_TIMEOUTS, configure(directory, f'interval = "1s" retain = 1 args = {command}')])
    ) as cluster:
        (follower,) = cluster.followers()
        pattern = f"dc1-{follower.name}-*.snap"
        follower.put("key", b"saved")
        until(lambda: read_gauge(follower, "consecutive_failures") > 0, "a failed backup")
        directory.unlink()
        until(lambda: "backup command failed" in follower.log(), "a failed command")
        assert read_gauge(follower, "consecutive_failures") > 1
        copies.mkdir()
        until(lambda: len(list(copies.glob(pattern))) >= 2, "two copies")
        assert read_gauge(follower, "consecutive_failures") == 0
        assert not (directory / min(copies.glob(pattern)).name).exists()

        backup = max(copies.glob(pattern)).read_bytes()
        follower.put("key", b"changed")
        follower.http("PUT", "/v1/snapshot", backup)
        assert follower.get("key") == b"saved"

        cluster.leader().kill()
        until(lambda: read_gauge(follower, "overdue_seconds") > 2, "backups to pause without a leader")


def test_schedule_needs_no_token_and_survives_restarts(tmp_path: Path) -> None:
    acl = '-hcl=acl { enabled = true default_policy = "allow" }'
    agent = Agent(tmp_path, "a", "-dev", acl, configure(tmp_path, 'args = ["sleep", "60"] timeout = "10ms"')).start()
    try:
        until(lambda: "killed after backup.timeout" in agent.log(), "the timeout of the command")
        (file,) = tmp_path.glob("*.snap")
        agent.kill()
        agent.start().ready()
        until(lambda: read_gauge(agent, "size_bytes") == file.stat().st_size, "the size of the earlier backup")
        assert read_gauge(agent, "overdue_seconds") == 0
        assert list(tmp_path.glob("*.snap")) == [file]
    finally:
        agent.kill()


@pytest.mark.parametrize("setting", ['interval = "10ms"', "retain = -1", 'timeout = "0s"'])
def test_invalid_setting_is_refused(setting: str) -> None:
    assert f"backup.{setting.split()[0]} cannot be" in read_error(f'backup {{ directory = "b" {setting} }}')


@pytest.mark.parametrize("text", ['backup { directory = "b" }', "server = true backup { retain = 3 }"])
def test_settings_without_effect_cause_a_warning(text: str) -> None:
    assert any(warning.startswith("backup has no effect") for warning in load_fragments(BASE, text).warnings)


@pytest.mark.parametrize("retain", [0, 48])
def test_only_an_explicit_setting_lowers_the_number_of_backups(tmp_path: Path, retain: int) -> None:
    agent = Agent(tmp_path, "a", "-server", "-bootstrap")
    flags, old = agent.flags, [tmp_path / f"dc1-a-20000101T0000{second:02}Z.snap" for second in range(40)]
    for path in old:
        path.touch()

    def count_old_after_backups(setting: str) -> int:
        before = set(tmp_path.glob("*.snap"))
        agent.flags = (*flags, configure(tmp_path, f'interval = "1s" {setting}'))
        agent.start()
        try:
            until(
                lambda: len(set(tmp_path.glob("*.snap")) - before) >= 2, "a backup after the one that was followed by deletions"
            )
        finally:
            agent.kill()
        return sum(path.exists() for path in old)

    assert count_old_after_backups(f"retain = {retain}") == 40
    assert count_old_after_backups("") == 40
    assert "setting=backup.retain" in agent.log()
    for corrupt in (b"\0\0\0", b"4"):
        (agent.data_dir / "backup.retain.limit").write_bytes(corrupt)
        assert count_old_after_backups("") == 40
    assert count_old_after_backups("retain = 30") < 30
    assert not list(agent.data_dir.glob("*.limit"))
