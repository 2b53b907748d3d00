"""A member whose log is corrupt while it is stopped."""

from pathlib import Path

import pytest

from tests.framework.agents import Cluster, running
from tests.framework.features.etcd.helpers import Client, etcd_flag
from tests.framework.waiting import until
from tests.unit.storage.rig import flip_in

VALUE = b"<value>" * 20


@pytest.mark.long
def test_corrupt_member_gets_its_keys_back_and_keeps_its_id(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3, flags=[etcd_flag()])) as cluster:
        victim = cluster.followers()[0]
        with Client(victim.address) as client:
            client.call("Put", key=b"key", value=VALUE)
            member_id = client.call("Range", key=b"key").header.member_id
        directory = victim.data_dir / "raft"
        until(lambda: any(VALUE in path.read_bytes() for path in directory.glob("raft.db*")), "the entry")
        assert victim.put("later", b"1")
        until(lambda: any(b"later" in path.read_bytes() for path in directory.glob("raft.db*")), "a later entry")
        victim.kill()
        flip_in(directory, VALUE)
        victim.start().ready()

        def read() -> tuple[int, bytes]:
            with Client(victim.address) as client:
                reply = client.call("Range", key=b"key")
            return reply.header.member_id, reply.kvs[0].value

        victim.wait_for_value("later", b"1")
        assert read() == (member_id, VALUE)
        assert (directory / "damaged-1").exists()
