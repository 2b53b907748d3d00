"""Messages that no correct server sends, from servers that are known: they neither end a server nor make its log unusable."""

import random
from collections import Counter
from collections.abc import Callable

import pytest

from discovery.raft.core import Raft, Role
from discovery.raft.errors import MalformedMessage
from discovery.raft.messages import Entry, decode, encode
from discovery.raft.restart import build_log

from .forged_messages import forge
from .rig import as_follower, as_leader, as_pre_candidate, process_ready, raft

MESSAGES = 400
SENDERS = ("s2", "s2", "s2", "s3", "evil")


@pytest.mark.parametrize("start", [lambda core: core, as_follower, as_pre_candidate, as_leader])
@pytest.mark.parametrize("empty", [False, True])
def test_forged_messages_raise_only_malformed_message(start: Callable[[Raft], Raft], empty: bool) -> None:
    outcomes: Counter[str] = Counter()
    for seed in range(8):
        rng = random.Random(seed)
        core = start(raft(terms=() if empty else (1, 1, 2, 2), term=3, committed=0 if empty else 2))
        log: list[Entry] = [core._log.entry(index) for index in range(1, core.last_index + 1)]
        now, term = 0.0, core.term
        for _ in range(MESSAGES):
            now += rng.choice((0.0, 0.01, 0.3))
            (message,) = decode(encode([forge(rng, core, SENDERS)]))
            try:
                core.step(message, now)
            except MalformedMessage:
                outcomes["malformed"] += 1
            core.tick(now)
            written = process_ready(core).entries
            if written:
                log[written[0].index - 1 :] = written
            assert core.term >= term
            term = core.term
            outcomes[core.role] += 1
            outcomes["appended"] += bool(written)
        restarted = build_log(None, log)
        assert (restarted.last_index, restarted.last_term) == (core.last_index, core.last_term)
    assert min(outcomes[name] for name in ("malformed", Role.FOLLOWER, "appended")) > 10
