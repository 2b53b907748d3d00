"""The command that an agent runs after each backup."""

from pathlib import Path

import pytest

from tests.framework.agents import run_agent
from tests.framework.waiting import until


@pytest.mark.processes("child processes")
@pytest.mark.effect_of("backup.args", "backup.timeout")
def test_command_gets_the_file_and_is_killed_after_its_timeout(tmp_path: Path) -> None:
    script = tmp_path / "upload.sh"
    script.write_text(f'cp "$DISCOVERY_BACKUP_FILE" {tmp_path}/copy; exec sleep 20')
    flag = f'-hcl=backup {{ directory = "{tmp_path}/backups" interval = "1s" args = ["sh", "{script}"] timeout = "1s" }}'
    with run_agent(tmp_path, "s1", "-server", "-bootstrap", flag) as server:
        until(lambda: (tmp_path / "copy").stat().st_size, "the copy")
        until(lambda: "killed after backup.timeout" in server.log(), "the end of the command")
