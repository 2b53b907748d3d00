"""TTL of a session, which is stored as the text that the client gave."""

from typing import Final

from discovery.syntax.duration import Duration, DurationTooLong

SESSION_TTL_MAX: Final = Duration.from_seconds(86400)


def read_session_ttl(text: str) -> Duration:
    """Return the TTL of a stored session, or 0 if the session never expires.

    A text that is too long to parse counts as the maximum TTL, so that the session does not expire early. If all its digits are
    zero, it counts as 0.
    """
    try:
        return Duration.parse(text or "0")
    except DurationTooLong:
        return SESSION_TTL_MAX if any(digit in text for digit in "123456789") else Duration(0)
