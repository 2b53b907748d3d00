"""The queue of broadcasts, compared with a plain list."""

import random

import pytest

from discovery.gossip.broadcasts import BroadcastQueue


@pytest.mark.parametrize("seed", range(20))
def test_packet_gets_each_message_that_still_fits(seed: int) -> None:
    rng, queue = random.Random(seed), BroadcastQueue(lambda: 4)
    waiting: dict[str, tuple[int, int, int, bytes]] = {}
    for step in range(300):
        if rng.random() < 0.8:
            name, message = str(rng.randrange(100)), step.to_bytes(rng.choice([3, 4, 10, 11, 40, 200]))
            queue.add(message, 0.0, name=name)
            waiting[name] = (0, -len(message), -step, message)
            continue
        available = rng.randrange(120)
        taken, expected = queue.take(available, 2, 0.0), []
        for name, (count, size, age, message) in sorted(waiting.items(), key=lambda item: item[1]):
            if len(message) + 2 <= available:
                available -= len(message) + 2
                expected.append(message)
                waiting[name] = (count + 1, size, age, message)
        waiting = {name: entry for name, entry in waiting.items() if entry[0] < 4}
        assert taken == expected
        assert len(queue) == len(waiting)
