"""Database files of etcd without a SHA-256, which would hide the parser from the fuzzer.

- Corrupt files raise `CorruptFile`, and only in the constructor of the conversion.
- A server restores all other files, and a snapshot of the restored state can be restored again.
"""

import io

from discovery.features.etcd.files.bbolt import CorruptFile
from discovery.features.etcd.files.conversion import Conversion
from discovery.state.store import StateStore
from tests.features.etcd.files.databases import build_file, restore
from tests.framework.schema import SCHEMA
from tests.robustness.fuzz.target import Target
from tests.unit.state.store_helpers import encode_snapshot


def _check(data: bytes) -> None:
    try:
        # With padding, inputs of any length consist of whole pages.
        file = data + bytes(-len(data) % 512)
        conversion = Conversion(io.BytesIO(file))
    except CorruptFile:
        return
    conversion.describe()
    StateStore(SCHEMA).restore([encode_snapshot(restore(StateStore(SCHEMA), file))])


TARGET = Target(_check, {"sample": build_file()}, max_bytes=8192)
