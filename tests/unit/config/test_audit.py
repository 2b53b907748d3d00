"""Destinations of the audit log."""

import pytest

from discovery.config.audit import AuditSink, read_audit_sinks
from discovery.syntax.duration import Duration

from .helpers import BASE, load_fragments, read_error

SINK = """
audit {
  enabled = true
  sink "My sink" {
    type = "file"
    format = "json"
    path = "/var/log/audit.json"
    delivery_guarantee = "best-effort"
    rotate_duration = "1h"
    rotate_max_files = 15
    rotate_bytes = 25165824
  }
}
"""


def test_sink_of_consul_enterprise_is_accepted() -> None:
    sinks = read_audit_sinks(load_fragments(BASE, SINK).options)
    expected = AuditSink(
        path="/var/log/audit.json", rotate_bytes=25165824, rotate_duration=Duration.parse("1h"), rotate_max_files=15
    )
    assert sinks == [expected]


def test_sink_is_refused_until_the_log_is_enabled_or_disabled() -> None:
    sink = 'audit { sink "a" { path = "/a" } }'
    assert "audit.sink records nothing without audit.enabled" in read_error(sink)
    assert read_audit_sinks(load_fragments(BASE, sink, "audit { enabled = false }").options) == []
    assert len(read_audit_sinks(load_fragments(BASE, "audit { enabled = true }", sink).options)) == 1


def test_audit_log_is_off_by_default_and_has_a_default_file() -> None:
    assert read_audit_sinks(load_fragments(BASE).options) == []
    options = load_fragments(BASE, "audit { enabled = true }").options
    assert [sink.path for sink in read_audit_sinks(options)] == [f"{options.data_dir}/audit/audit.json"]


@pytest.mark.parametrize(
    ("sink", "reason"),
    [
        ('{ path = "a" colour = "red" }', "colour"),
        ('{ path = "a" type = "socket" }', "type cannot be 'socket', only \"file\" is available"),
        ('{ path = "a" delivery_guarantee = "enforced" }', "delivery_guarantee cannot be"),
        ('{ path = "a" mode = "999" }', "mode cannot be"),
        ('{ path = "a" rotate_duration = "x" }', "duration"),
        ("{ }", "path is missing"),
    ],
)
def test_invalid_sink_is_refused(sink: str, reason: str) -> None:
    message = read_error(f'audit {{ enabled = true sink "s" {sink} }}')
    assert 'audit.sink "s": ' in message
    assert reason in message
