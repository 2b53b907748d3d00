"""Backups of a cluster whose servers have come back empty."""

import random
import shutil
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from discovery.features.backups.directory import BackupDirectory
from discovery.features.backups.retention import LAST_BACKUPS, MAX_EARLIER_CLUSTERS
from tests.framework.agents import HTTP_PORT, SHORT_TIMEOUTS, Agent, BackEnd, run_agent
from tests.framework.command_line import run_in_process
from tests.framework.schema import SCHEMA
from tests.framework.waiting import until


def list_backups(directory: Path) -> list[Path]:
    return sorted(directory.glob("*.snap"))


@pytest.mark.parametrize("is_upgraded", [False, True])
@pytest.mark.parametrize("is_lost", [False, True])
def test_only_a_lost_cluster_keeps_its_backups(tmp_path: Path, back_end: BackEnd, is_lost: bool, is_upgraded: bool) -> None:
    directory = tmp_path / "backups"
    settings = f'-hcl=backup {{ directory = "{directory}" interval = "1s" retain = 3 }}'
    with run_agent(tmp_path, "a", "-server", "-bootstrap", SHORT_TIMEOUTS, settings) as agent:
        agent.put("key", b"saved")
        back_end.sleep(4)
        agent.kill()
        old = list_backups(directory)[-3:]
        if is_upgraded:
            (directory / ".dc1-a.clusters").unlink()
        if is_lost:
            shutil.rmtree(agent.data_dir / "raft")
        agent.start().ready()
        until(lambda: len({*list_backups(directory)} - {*old}) >= 3, "three new backups")
        back_end.sleep(2)
        assert [path.exists() for path in old] == [is_lost] * 3
        assert list(agent.http("GET", "/v1/agent/self")["Stats"].get("earlier_clusters", ())) == [str(old[-1])] * is_lost
        if is_lost:
            agent.http("PUT", "/v1/snapshot", old[-1].read_bytes())
        assert agent.get("key") == b"saved"


@pytest.mark.processes("child processes")
def test_doctor_names_the_last_backup_before_the_next_one_is_due(tmp_path: Path) -> None:
    backup = tmp_path / "dc1-a-20010101T000000Z.snap"
    backup.write_bytes(b"backup")
    agent = Agent(tmp_path, "a", "-dev", f'-hcl=backup {{ directory = "{tmp_path}" }}').start()
    try:
        until(lambda: "earlier_clusters" in agent.http("GET", "/v1/agent/self")["Stats"], "the cluster ID")
        assert str(backup) in run_in_process("doctor", address=f"{agent.address}:{HTTP_PORT}", variables={}).out
    finally:
        agent.kill()


@pytest.mark.parametrize("seed", range(5))
def test_longest_lived_clusters_keep_their_last_backups(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    retain = rng.randint(LAST_BACKUPS, 6)
    saved: list[list[Path]] = []
    for cluster, count in enumerate([*rng.sample(range(1, 12), 8), retain]):
        directory = BackupDirectory(SCHEMA, tmp_path, "dc1-a", is_new_server=True)
        directory.update_clusters()
        saved.append([])
        for number in range(count):
            path = tmp_path / f"dc1-a-{datetime(2001, 1, 1) + timedelta(days=cluster, hours=number):%Y%m%dT%H%M%SZ}.snap"
            path.write_bytes(b"backup")
            saved[-1].append(path)
            # The first backup may be saved before the cluster has an ID.
            directory.delete_old(retain, path, f"cluster-{cluster}" if number or count == 1 or rng.random() < 0.5 else "")
            if rng.random() < 0.3:
                directory = BackupDirectory(SCHEMA, tmp_path, "dc1-a")
    *earlier, current = saved
    kept = [path for files in sorted(earlier, key=len)[-MAX_EARLIER_CLUSTERS:] for path in files[-LAST_BACKUPS:]]
    assert list_backups(tmp_path) == sorted(kept + current)


def test_corrupt_record_protects_the_existing_backups(tmp_path: Path) -> None:
    files = [tmp_path / f"dc1-a-200{year}0101T000000Z.snap" for year in range(5)]
    for path in files:
        path.write_bytes(b"backup")
    (tmp_path / ".dc1-a.clusters").write_text("{")
    BackupDirectory(SCHEMA, tmp_path, "dc1-a").delete_old(1, files[-1], "cluster")
    assert list_backups(tmp_path) == files[1:]
