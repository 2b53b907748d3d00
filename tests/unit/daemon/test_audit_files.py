"""Handover of audit records to the thread that writes them."""

import asyncio
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from discovery.config.audit import AuditSink
from discovery.daemon.audit import AuditFiles
from discovery.tasks import runtime


@pytest.mark.processes("real clock")
async def test_records_of_one_loop_iteration_share_a_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    batches = []

    def write(_file: object, lines: Sequence[bytes]) -> Iterator[object]:
        batches.append(lines)
        return iter(())

    monkeypatch.setattr("discovery.telemetry.log_outputs.LogFile.write", write)
    monkeypatch.setattr("discovery.daemon.audit._MAX_WAIT_SECONDS", 60)
    monkeypatch.setattr("discovery.daemon.audit._STALLED_SECONDS", 60)
    monkeypatch.setattr(runtime.current(), "has_log_threads", True)
    files = AuditFiles()
    await files.open([AuditSink(path=str(tmp_path / "audit.json"))])
    records = []
    for number in range(20):
        records.append(files.write(str(number)))
        # Like the system calls of a request, this lets other threads run.
        time.sleep(0.001)  # noqa: ASYNC251
    await asyncio.gather(*filter(None, records))
    assert [line for batch in batches for line in batch] == [b"%d\n" % number for number in range(20)]
    # A thread that is still starting takes the lines that it finds.
    assert len(batches) < 10
    await files.close()
