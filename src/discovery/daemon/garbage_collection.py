"""Settings of Python's garbage collector for an agent.

Reference counts free most objects. The collector only finds those that refer to each other in a circle. A full collection visits
every object that may do so. With 100,000 instances or thousands of connections this takes more than 100 ms, and a thread would
not help, because the event loop cannot run meanwhile. So only the two young generations are collected, in small portions.

Objects that are in use for long must therefore not be part of a circle when they are released. The usual cause is a cancelled
task: its exception refers to all frames of the task. `tests/cluster/test_memory.py` finds such objects.
"""

import gc
from typing import Final

_YOUNG_OBJECTS: Final = 2_000
"""Number of new objects that start a collection of the youngest generation. To visit one object takes up to 2 µs."""
_YOUNG_COLLECTIONS: Final = 2
"""Number of these collections after which the next generation is collected too."""
_NEVER: Final = 2**31 - 1


def configure_collector() -> None:
    """Configure the collector. Call this before the event loop starts."""
    # The objects of the program itself are never garbage. The imports leave too little of it to justify a collection.
    gc.freeze()
    gc.set_threshold(_YOUNG_OBJECTS, _YOUNG_COLLECTIONS, _NEVER)
