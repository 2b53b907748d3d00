"""Agent options for tests that need no configuration file."""

import msgspec

from discovery.config.options import Options

NODE_ID = "11111111-1111-1111-1111-111111111111"


def options(**changed: object) -> Options:
    base = Options(node_name="n1", data_dir="d", advertise_addr="127.0.0.1", bind_addr="127.0.0.1")
    return msgspec.structs.replace(base, **changed)
