"""Random messages that no correct server sends."""

import random
from collections.abc import Sequence

from discovery.base.identifiers import ServerId
from discovery.raft.core import Raft
from discovery.raft.messages import (
    AppendEntries,
    AppendReply,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    PeerMessage,
    RequestVote,
    TimeoutNow,
    VoteReply,
    encode_configuration,
)

from .rig import members


def number(rng: random.Random, own: int) -> int:
    """Return a number that is often close to the server's own one."""
    return rng.choice((0, 1, own, own, own + 1, max(0, own - 1), own + rng.randrange(9), rng.randrange(1 << 61), 1 << 61))


def forge(rng: random.Random, core: Raft, senders: Sequence[str]) -> PeerMessage:
    """Return a message of any kind to `core` in the name of one of `senders`. Its numbers are plausible or absurd."""

    def term() -> int:
        return core.term if rng.random() < 0.6 else number(rng, core.term)

    def index() -> int:
        return number(rng, core.last_index)

    def entry(position: int, entry_term: int) -> Entry:
        kind = rng.choice(list(EntryKind))
        data = rng.choice((b"", rng.randbytes(9), encode_configuration(members(rng.sample(("s1", "s2", "s3", "evil"), 2)))))
        return Entry(position if rng.random() < 0.95 else index(), entry_term if rng.random() < 0.9 else term(), kind, data)

    sender, own = ServerId(rng.choice(senders)), core.server_id
    message_term, previous = term(), index()
    previous_term = (core.term_at(previous) or 0) if rng.random() < 0.8 else term()
    entries = tuple(entry(previous + 1 + offset, message_term) for offset in range(rng.randrange(4)))
    rebuild_id = rng.choice((0, 0, 1, 2))
    return rng.choice(
        (
            AppendEntries(sender, own, message_term, previous, previous_term, index(), entries),
            AppendReply(sender, own, message_term, rng.random() < 0.5, index(), index(), term(), rebuild_id),
            Heartbeat(sender, own, message_term, index(), index(), rng.choice((0, term())), core._rebuild_id),
            HeartbeatReply(sender, own, message_term, number(rng, 5), rebuild_id),
            RequestVote(sender, own, message_term, index(), term(), rng.random() < 0.5, rng.random() < 0.5),
            VoteReply(sender, own, message_term, rng.random() < 0.5, rng.random() < 0.5),
            TimeoutNow(sender, own, message_term),
        )
    )
