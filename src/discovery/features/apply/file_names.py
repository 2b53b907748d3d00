"""Names of files: those that are no content, and those that git and all common file systems keep as they are."""

import re
from typing import Final

_IGNORED: Final = re.compile(r"\..*|#.*#|.*(~|\.(bak|orig|rej|sw[op])|:Zone\.Identifier)|Thumbs\.db|desktop\.ini", re.I | re.S)
_SEGMENT: Final = re.compile(r"(?!(con|prn|aux|nul|com\d|lpt\d)(\.|\Z))\w[\w.@=+,-]{0,199}(?<!\.)", re.IGNORECASE | re.ASCII)
_MAX_PATH: Final = 500


def is_ignored(name: str) -> bool:
    """Return whether a file or directory is hidden, or was left by an editor, a merge or a file manager."""
    return _IGNORED.fullmatch(name) is not None


def is_portable(path: str) -> bool:
    """Return whether a relative path stays inside its directory, and is read back with the same name everywhere."""
    return len(path) <= _MAX_PATH and all(_SEGMENT.fullmatch(part) and not is_ignored(part) for part in path.split("/"))
