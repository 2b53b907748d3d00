"""Clean URL paths: those without doubled slashes and without the segments `.` and `..`."""

import posixpath


def clean_path(path: str) -> str:
    """Remove double slashes and dot segments, but not a final slash."""
    cleaned = posixpath.normpath("/" + path.lstrip("/"))
    return cleaned + "/" if path.endswith("/") and cleaned != "/" else cleaned


def is_clean(path: str) -> bool:
    """Return whether `clean_path` leaves an absolute path unchanged."""
    return ("//" not in path and "/." not in path) or clean_path(path) == path


def clean_key(key: str) -> str:
    """Return the key or prefix that the clean path of `key` names, such as `a/b` for `a//b`."""
    return key if is_clean(f"/{key}") else clean_path(key)[1:]
