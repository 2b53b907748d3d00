"""Sample messages and configuration of etcd."""

from pathlib import Path

from discovery.wire.http2 import frames
from discovery.wire.http2.frames import encode_frame

PRODUCTION = (Path(__file__).parent / "etcd.conf.yml").read_text()
HANDSHAKE = frames.PREFACE + encode_frame(frames.SETTINGS, 0, 0)


def example(descriptor, choice: int, depth: int = 0) -> dict:
    """Return values for all fields. `choice` selects the member of each oneof."""
    values = {}
    for field in descriptor.fields if depth < 5 else ():
        if (oneof := field.containing_oneof) and field != oneof.fields[choice % len(oneof.fields)]:
            continue
        extremes = {field.TYPE_BYTES: b"\xff\0" * 70, field.TYPE_STRING: 'é"\n', field.TYPE_BOOL: True}
        extremes |= {field.TYPE_INT64: -(2**63), field.TYPE_UINT64: 2**64 - 1}
        value = example(field.message_type, choice, depth + 1) if field.message_type else extremes.get(field.type, choice)
        values[field.name] = [value, value] if field.is_repeated else value
    return values
