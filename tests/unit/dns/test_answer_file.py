"""Size limit of the file with the last known answers."""

from pathlib import Path

from discovery.dns.answer_file import FILE_NAME, MAX_BYTES, Answer, AnswerFile, Contents, Grant
from discovery.dns.cluster_tracker import KnownCluster
from discovery.model.records import CheckServiceNode, Node, NodeService
from discovery.model.rpc.requests import IndexedCheckServiceNodes


async def test_full_answer_file_keeps_the_most_recent_answers(tmp_path: Path) -> None:
    reply = IndexedCheckServiceNodes(nodes=[CheckServiceNode(Node(), NodeService(tags=["x" * (MAX_BYTES // 3)]), [])])
    answers = [Answer(key, reply, 0.0, "", frozenset()) for key in (b"new", b"middle", b"old")]
    file = AnswerFile(tmp_path, lambda: Contents(KnownCluster(), Grant(), answers))
    while (loaded := await file.load()) is None:
        await file.close()
    assert [answer.key for answer in loaded.answers] == [b"new", b"middle"]
    assert (tmp_path / FILE_NAME).stat().st_size <= MAX_BYTES
