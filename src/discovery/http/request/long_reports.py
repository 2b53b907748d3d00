"""Reports of a check's status with a long output. The length of the output must not decide whether the status counts.

Long outputs come with failures, so rejecting such a report would leave a failed instance healthy. These requests therefore have
higher limits than others, and their output is cut.
"""

import re
from typing import Final

from msgspec.structs import replace

from discovery.base.errors import TooLarge
from discovery.model.records import HealthCheck
from discovery.model.rpc.requests import RegisterRequest
from discovery.validation.sizes import measure_bytes

MAX_REPORT_BYTES: Final = 8 << 20
"""Maximum size of a body that reports the status of checks."""
_MAX_NOTE_HEAD_BYTES: Final = (1 << 20) + 4096
"""Maximum size of the head of a request with `?note`. It is Consul's limit for all requests."""
_CUT_OUTPUT_LENGTH: Final = 4096
_REPORT_START: Final = re.compile(rb"PUT /v1/agent/check/(?:pass|warn|fail)/")
_LONG_NOTE: Final = re.compile(rb"[?&]note=[^& \r\n]{48000}([^& \r\n]*)")


def may_have_long_note(head: bytes) -> bool:
    """Return whether the head of a request, which may be incomplete, is exempt from the usual limits until `cut_note`."""
    return len(head) <= _MAX_NOTE_HEAD_BYTES and _REPORT_START.match(head) is not None


def cut_note(head: bytes) -> bytes:
    """Return the head of a request without the end of a long `?note`."""
    if not may_have_long_note(head) or (note := _LONG_NOTE.match(head, max(0, _find_note(head)))) is None:
        return head
    start, end = note.span(1)
    # The cut must not divide a percent escape.
    escape = head.find(b"%", start - 2, start)
    return head[: start if escape < 0 else escape] + head[end:]


def _find_note(head: bytes) -> int:
    line = head.partition(b"\r\n")[0]
    return max(line.find(b"?note="), line.find(b"&note="))


def cut_outputs(request: RegisterRequest, limit: int) -> RegisterRequest:
    """Cut the outputs of a catalog registration that has more than `limit` bytes. Raises `TooLarge` if that is not enough."""
    if measure_bytes(request) <= limit:
        return request
    check = request.check and _cut_output(request.check)
    request = replace(request, check=check, checks=request.checks and list(map(_cut_output, request.checks)))
    if measure_bytes(request) > limit:
        raise TooLarge(f"Request body too large, max size: {limit} bytes.")
    return request


def _cut_output(check: HealthCheck) -> HealthCheck:
    if len(check.output) <= _CUT_OUTPUT_LENGTH:
        return check
    note = f" ... (captured {_CUT_OUTPUT_LENGTH} of {len(check.output)} characters)"
    return replace(check, output=check.output[:_CUT_OUTPUT_LENGTH] + note)
