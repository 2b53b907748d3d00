"""The condition of a replica: whether its state follows the log of the leader, and which reads it therefore allows.

Messages from the leader do not prove that a state is current. A follower still receives them while its disk is full, or after
it has failed to apply an entry. So `Freshness.condition` combines all causes into one value, and each path of reads decides by
it.

To *replay* the log is to apply the stored entries again after a restart. The leader *rebuilds* a server that has lost its log by
sending it again. A state is *frozen* if it cannot follow the log until an operator acts or the disk recovers.

The first row whose cause holds is the condition:

| condition    | cause                                                        | stale reads    | tokens         | frozen |
|--------------|--------------------------------------------------------------|----------------|----------------|--------|
| STOPPED      | The server shuts down, or has had a fatal error.             | rejected       | rejected       |        |
| CATCHING_UP  | It loads a snapshot of the leader.                           | leader         | rejected       |        |
| CANNOT_APPLY | An entry has raised an exception.                            | leader, or own | leader, or own | yes    |
| NEW          | It started without a log, and has not had a leader.          | rejected       | own            |        |
| STARTING     | It has no leader, and has not replayed its log.              | rejected       | rejected       |        |
| STALLED      | It has not replayed its log, and its disk is full.           | leader         | rejected       | yes    |
| CATCHING_UP  | It replays its log, or the leader rebuilds it.               | leader         | rejected       |        |
| DISK_FULL    | It does not lead, and its disk is full.                      | leader, or own | leader, or own | yes    |
| DISK_HANGS   | It does not lead, and a write has taken `HANG_SECONDS`.      | leader, or own | leader, or own | yes    |
| CURRENT      | None of these. It applies all that it receives.              | own            | own            |        |

The columns "stale reads" and "tokens" say whose state answers a stale read, and whose state checks a token:

- "own": the state of this replica.
- "leader": the request is forwarded to the leader.
- "leader, or own": the leader if one replies, and otherwise this replica, whose reply then states its true age. For tokens,
  `acl.down_policy` must allow that. Also, no leader may have continued to work after the state froze, because that leader may
  have revoked tokens (`Freshness.find_token_source`). etcd's API cannot state an age, so it rejects all reads after such a leader
  (`Freshness.is_left_behind`).
- "rejected": the request fails. During CATCHING_UP, the check of a token first waits for the end of that condition
  (`Replica.finish_replay`).

When a state freezes, all watches fire, so that no cache or blocking query keeps waiting for a change. A frozen replica serves no
subscriptions, and leaves all reads that are not stale to the leader. A CURRENT replica may have lost its leader, and
`Freshness.last_contact` says for how long.

Example:

1. A follower fails to apply entry 70. It becomes CANNOT_APPLY, and its blocking queries return.
2. The leader deletes a token with entry 71. The follower stores that entry, but does not apply it.
3. A client sends a stale read with the token to the follower. The leader executes the read, and rejects the token.
4. A minute later, the other servers fail. The follower now accepts no token. Without ACLs, it would answer
   stale reads itself, with a last contact of over a minute.
"""

import enum
from typing import Literal

Source = Literal["own", "leader", "leader, or own", "refused"]
"""Whose state may answer a read: that of this replica, that of the leader, the leader's if possible, or none."""


class Condition(enum.Enum):
    """Condition of a replica, with the reads that it allows. The table in the module's docstring explains each value.

    `reason` is a text for operators. Followers report the name of the value to the leader, so the names must not change.
    """

    STOPPED = "it has stopped", "refused", "refused", False
    CANNOT_APPLY = "it cannot apply an entry of its log", "leader, or own", "leader, or own", True
    NEW = "it has not had a leader yet", "refused", "own", False
    STARTING = "it needs a leader to apply its log", "refused", "refused", False
    STALLED = "its disk is full, and it has not applied its log", "leader", "refused", True
    CATCHING_UP = "it is still applying its log or a snapshot", "leader", "refused", False
    DISK_FULL = "its disk is full", "leader, or own", "leader, or own", True
    DISK_HANGS = "a write to its disk hangs", "leader, or own", "leader, or own", True
    CURRENT = "", "own", "own", False

    def __init__(self, reason: str, stale_reads: Source, tokens: Source, is_frozen: bool) -> None:
        self.reason = reason
        self.stale_reads = stale_reads
        self.tokens = tokens
        self.is_frozen = is_frozen

    @property
    def is_missing_state(self) -> bool:
        """Whether the state may be missing data that this server had earlier, such as during log replay after a restart.

        A missing row or a small state is then not a sign of a deletion.
        """
        return self.tokens == "refused"
