"""Random mutations of valid messages: `python -m tests.features.sql.protocol.fuzz [MESSAGES] [SEED]`.

Unlike `scripts/dev/fuzz sql_messages`, which checks the same properties, this needs no Atheris and counts messages.
"""

import argparse
import faulthandler
import random
import time

from tests.robustness.fuzz.target import SEPARATOR
from tests.robustness.fuzz.targets.sql_messages import FLOWS, TARGET

_MESSAGES = [message for name, flow in FLOWS.items() if name != "startup" for message in flow.split(SEPARATOR)]
_VALUES = [example for name, example in TARGET.examples.items() if name not in FLOWS]
_INSERTIONS = [b"", b"\0", b"\xff\xff\xff\xff", b"\x7f\xff\xff\xff", b"\x80", *(bytes([byte]) for byte in b'0919-+.e:,{}"\\ ')]


def _mutate(generator: random.Random, message: bytes, first: int) -> bytes:
    """Replace a few bytes, at the position `first` or later."""
    start = generator.randint(min(first, len(message)), len(message))
    new = generator.choice([generator.randbytes(1), generator.choice(_INSERTIONS), message[start : start + 9] * 2])
    return message[:start] + new + message[start + generator.choice([len(new), len(new), 0, 1, 1000]) :]


def _create_input(generator: random.Random) -> bytes:
    if generator.random() < 0.7:
        return _mutate(generator, _mutate(generator, generator.choice(_VALUES), 4), 4)
    start = generator.randrange(len(_MESSAGES))
    messages = (_MESSAGES * 2)[start : start + 8] + generator.choices(_MESSAGES, k=4)
    # An invalid kind or length closes the connection, so only the last message may have one.
    last = generator.choice([b"", b"!"]) + _mutate(generator, generator.choice(_MESSAGES), 0)
    return SEPARATOR.join([*(_mutate(generator, each, 1) if generator.random() < 0.4 else each for each in messages), last])


def fuzz(count: int, seed: int) -> None:
    """Check at least `count` messages. An exception has the input as a note."""
    generator = random.Random(seed)
    while count > 0:
        data = _create_input(generator)
        try:
            TARGET.check(data)
        except Exception as error:
            error.add_note(f"seed {seed}, input {data!r}")
            raise
        count -= 1 + data.count(SEPARATOR)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("messages", nargs="?", type=int, default=1_000_000)
    parser.add_argument("seed", nargs="?", type=int, default=random.randrange(1 << 32))
    arguments = parser.parse_args()
    print(f"seed {arguments.seed}", flush=True)
    faulthandler.dump_traceback_later(60 + arguments.messages / 1000, exit=True)
    fuzz(arguments.messages, arguments.seed)
    print(f"{arguments.messages} messages without a fault, in {time.process_time():.0f} s of CPU time")


if __name__ == "__main__":
    main()
