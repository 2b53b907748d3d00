"""Choice between the event loop and a thread for decoding and validating a config entry or an intention.

For most entries, handing the work to a thread costs more than the work itself.
"""

import asyncio
import re
from collections.abc import Callable
from typing import Final

from discovery.validation.sizes import measure_bytes

_MAX_QUICK_BYTES: Final = 1024
_SLOW_PARTS: Final = re.compile(r"regex|matches|privatekey", re.IGNORECASE)
"""Words of regular expressions, also in filters, and of certificates. Even a short one can take long to compile or to load."""


async def compute_for[*Arguments, T](document: object, function: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Return `function(*arguments)`, which works on `document`. Call it in a thread if it could delay the event loop."""
    if measure_bytes(document) <= _MAX_QUICK_BYTES and not _SLOW_PARTS.search(repr(document)):
        return function(*arguments)
    return await asyncio.to_thread(function, *arguments)
