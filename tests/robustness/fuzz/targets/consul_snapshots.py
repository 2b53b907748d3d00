"""Records in snapshots of Consul. The target `archives` covers the archive around them.

- The division of the data into chunks does not change the records.
- Corrupt snapshots raise `InvalidSnapshot`, in the conversion or when a server restores its result.
- The result is the same whether the keys stay in the file or in memory, and with the records of an earlier conversion.
- The rows can be sent in replies, and a snapshot of the restored state can be restored again.
"""

import io
from typing import Final

from discovery.features.migration.snapshot.conversion import Conversion
from discovery.features.migration.snapshot.records import RecordType, split_records
from discovery.state.snapshot import InvalidSnapshot
from discovery.state.store import StateStore
from discovery.wire import archive, go_msgpack
from tests.features.migration.snapshot.archives import PROTECTED, encode_record, pack, read_records
from tests.framework.samples.archives import pack as pack_archive
from tests.framework.schema import SCHEMA
from tests.robustness.fuzz.target import Target, divide
from tests.unit.state.store_helpers import encode_snapshot

_HEADER: Final = pack({"LastIndex": 1})
_META: Final = archive.verify(io.BytesIO(PROTECTED.read_bytes()))


def _split(chunks: list[bytes]) -> list[bytes] | None:
    try:
        return list(split_records([_HEADER, *chunks]))
    except InvalidSnapshot:
        return None


def _check(data: bytes) -> None:
    stream, pieces = divide(data)
    records = _split([stream])
    assert _split(pieces) == records
    if records is None:
        return
    assert b"".join(records) == stream
    file, store = io.BytesIO(pack_archive(_META, _HEADER + stream)), StateStore(SCHEMA)
    try:
        conversion = Conversion(file)
        "".join(conversion.describe_losses()).encode()
        go_msgpack.encode(list(conversion.sections.values()))
        converted = b"".join(conversion.encode())
        same = Conversion(file, conversion, holds_keys=True)
        assert (b"".join(same.encode()), same.losses, same.count_rows()) == (
            converted,
            conversion.losses,
            conversion.count_rows(),
        )
        store.restore([converted])
    except InvalidSnapshot:
        return
    StateStore(SCHEMA).restore([encode_snapshot(store)])


def _examples() -> dict[str, bytes]:
    by_type: dict[int, list[bytes]] = {}
    for record in read_records():
        by_type.setdefault(record[0], []).append(record)
    examples = {RecordType(number).name: b"".join(records[:3]) for number, records in by_type.items()}
    examples |= {f"entry {number}": record for number, record in enumerate(by_type[RecordType.CONFIG_ENTRY])}
    examples["authority"] = b"".join(
        by_type[number][-1] for number in (RecordType.CA_ROOT, RecordType.CA_PROVIDER_STATE, RecordType.CA_CONFIGURATION)
    )
    examples["bootstrap"] = encode_record(RecordType.INDEX, {"Key": "acl-token-bootstrap", "Value": 7})
    intentions = {"Name": "db", "Sources": [{"Name": "web", "Action": "allow", "LegacyID": "1"}, {"Name": "*", "Action": "deny"}]}
    examples["intentions"] = encode_record(RecordType.CONFIG_ENTRY, pack("service-intentions") + pack({"Entry": intentions}))
    return {name: b"\xff" + records for name, records in examples.items()}


TARGET = Target(_check, _examples(), tuple(map(pack, ("Namespace", "PeerName", "default", "serfHealth", "consul", 2**64 - 1))))
