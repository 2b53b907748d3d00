"""Agreement between the runs of the command, through keys in the new cluster."""

import base64
import contextlib
import threading
from collections.abc import Callable, Sequence
from enum import StrEnum
from functools import partial
from typing import Final

from discovery.api_client.client import RequestError
from discovery.cli.errors import CommandError

from .new_server import NewServer
from .polling import is_closed

PREFIX: Final = "/v1/kv/_discovery-migration/"
_DECISION: Final = f"{PREFIX}decision"
_CONFIRMATIONS: Final = f"{PREFIX}confirmed/"
_QUESTION: Final = f"{PREFIX}question"
_REPORTS: Final = f"{PREFIX}reports/"


class Decision(StrEnum):
    """Decision of the coordinator, which the other runs of the command read from a key in the new cluster."""

    STOP = "stop"
    """Each run stops the old server on its machine. One of the other decisions follows."""
    REPORT = "report"
    """All old servers have stopped, and each run reports on the files of its own. `SWITCH` or `UNDO` follows."""
    SWITCH = "switch"
    UNDO = "undo"


class DecisionChannel:
    """Keys of one run. `name` is that of its server, and `peers` are the Raft addresses of all new servers."""

    def __init__(self, server: NewServer, name: str, peers: Sequence[str]) -> None:
        self._server = server
        self._name = name
        self._peers = peers

    def require_all_servers(self) -> None:
        """Fail if the operator has cancelled one of the other runs."""
        if stopped := list(filter(is_closed, self._peers)):
            raise CommandError(f"the new server at {stopped[0]} has stopped")

    def publish(self, decision: Decision) -> None:
        write = partial(self._server.client.put, _DECISION, decision.encode())
        if decision is Decision.UNDO:
            # The other servers may have gone, so there may be no further leader.
            write()
        else:
            self._server.wait_until(write, "a leader")
        # This server may be a follower, and `confirm` reads its own state.
        self._server.wait_until(lambda: self._read() == decision, "the decision to be replicated")

    def receive(self, after: Decision | None = None) -> Decision:
        """Wait for a decision other than `after`."""
        # With ACLs, requests are rejected until the coordinator has copied the tokens.
        self._server.wait_until(lambda: self._read() != after, "the coordinator", needs_operator=True)
        return Decision(self._read())

    def _read(self) -> str:
        return self._server.client.get(_DECISION, {"raw": True, "stale": True}).body.decode()

    def collect_reports(self, question: str, create_report: Callable[[str], str]) -> dict[str, str]:
        """Let all runs call `report`, and return their results by the names of their servers. Only for the coordinator."""
        client = self._server.client
        reports: dict[str, str] = {}

        def has_all() -> bool:
            self.require_all_servers()
            for row in client.get(_REPORTS, {"recurse": True}).json():
                reports[row["Key"].rpartition("/reports/")[2]] = base64.b64decode(row["Value"] or "").decode()
            return len(reports) >= len(self._peers)

        self._server.wait_until(partial(client.put, _QUESTION, question.encode()), "a leader")
        self.publish(Decision.REPORT)
        self.report(create_report)
        self._server.wait_until(has_all, "the command on the other new servers")
        return reports

    def report(self, create_report: Callable[[str], str]) -> None:
        """Store the result of `create_report` for the coordinator's question. Call this after the decision `REPORT`."""
        client = self._server.client
        questions: list[bytes] = []

        def read_question() -> bool:
            questions.append(client.get(_QUESTION, {"raw": True, "stale": True}).body)
            return True

        self._server.wait_until(read_question, "the coordinator")
        text = create_report(questions[0].decode()).encode()
        self._server.wait_until(lambda: self._read() != Decision.REPORT or client.put(_REPORTS + self._name, text), "a leader")

    def confirm(self) -> None:
        """Return when all runs know the decision. Only then may a server stop, because the keys need a quorum."""
        # The other runs may see the confirmation and stop their servers before this request has its response.
        threading.Thread(target=self._write_confirmation, daemon=True).start()
        self._server.wait_until(self._is_confirmed, "the command on the other new servers")

    def _write_confirmation(self) -> None:
        # If the write is lost, `confirm` reports a timeout.
        with contextlib.suppress(RequestError):
            self._server.client.put(_CONFIRMATIONS + self._name, b"")

    def _is_confirmed(self) -> bool:
        if any(map(is_closed, self._peers)):
            return True
        keys = self._server.client.get(PREFIX, {"keys": True, "stale": True}, accept=(200, 404))
        return keys.status == 404 or sum(f"/v1/kv/{key}".startswith(_CONFIRMATIONS) for key in keys.json()) >= len(self._peers)

    def clear(self) -> None:
        """Delete the keys. Call this after `confirm`."""
        self._server.wait_until(lambda: self._server.client.delete(PREFIX, params={"recurse": True}), "a leader")
