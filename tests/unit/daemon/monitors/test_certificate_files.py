"""Log lines about the validity of certificates."""

import logging
import time

import pytest

from discovery.daemon.monitors.certificate_files import Expiry

DAY = 24 * 3600


@pytest.mark.parametrize(
    ("age", "left", "level", "event"),
    [
        (300, 65, logging.INFO, "certificate is valid"),
        (340, 25, logging.WARNING, "certificate expires soon"),
        (366, -1, logging.ERROR, "certificate has expired, other agents reject it"),
        # A certificate with a short validity is renewed later.
        (1, 2, logging.INFO, "certificate is valid"),
        (2.5, 0.5, logging.WARNING, "certificate expires soon"),
    ],
)
def test_log_warns_before_a_certificate_expires(
    age: float, left: float, level: int, event: str, caplog: pytest.LogCaptureFixture
) -> None:
    now = time.time()
    expiry = Expiry(file="a.pem", subject="CN=a", not_before=now - age * DAY, not_after=now + left * DAY, is_ca=False)
    with caplog.at_level(logging.INFO):
        expiry.log()
    assert [(record.levelno, record.message) for record in caplog.records] == [(level, event)]
