"""No request fails while the CAs of a cluster with mTLS are replaced."""

import contextlib
import itertools
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

from discovery.features.mesh.ca.renewal import ROTATION_SECONDS
from tests.framework.agents import Agent, Cluster, background, current_back_end, running
from tests.framework.certificates import Ca
from tests.framework.operations.tls import SERVER_NAME, VERIFY
from tests.framework.waiting import TIMEOUT_SECONDS, until


def send_requests(agent: Agent, value: bytes) -> None:
    """Write a key, and save a snapshot. The snapshot needs a new connection to the leader, and so a new handshake."""
    assert agent.put(agent.name, value)
    assert agent.exchange("GET", "/v1/snapshot")[2]


@contextlib.contextmanager
def requests_succeed(agents: Sequence[Agent], pause_seconds: float) -> Iterator[None]:
    """Send requests through each agent during the block and once after it. Raise the first error."""
    ended = threading.Event()

    def repeat(agent: Agent) -> None:
        for number in itertools.count():
            current_back_end().sleep(pause_seconds)
            is_last = ended.is_set()
            send_requests(agent, b"%d" % number)
            if is_last:
                return

    with background(len(agents)) as pool:
        results = pool.map(repeat, agents)
        try:
            yield
        finally:
            ended.set()
        list(results)


def install(path: Path, sources: Sequence[str], agents: Sequence[Agent] = ()) -> None:
    """Replace the file at `path` by the content of `sources`, and reload the agents one after the other."""
    temporary = path.with_suffix(".new")
    temporary.write_text("".join(Path(source).read_text() for source in sources))
    temporary.replace(path)
    for agent in agents:
        agent.http("PUT", "/v1/agent/reload")


def test_both_cas_rotate_without_a_failed_request(tmp_path: Path) -> None:
    old, new = Ca(tmp_path, "old_ca"), Ca(tmp_path, "new_ca")
    trusted, own = tmp_path / "trusted.pem", tmp_path / "own.pem"
    install(trusted, [old.file])
    install(own, old.issue("old_server", SERVER_NAME))
    # An election on a busy machine would fail writes for a different reason.
    cluster = Cluster(tmp_path, 3, clients=1, flags=[f'-hcl=ca_file = "{trusted}" {VERIFY}'])
    (client,) = cluster.clients
    client.flags += ("-hcl=auto_encrypt { tls = true }",)
    for server in cluster.servers:
        server.flags += (f'-hcl=cert_file = "{own}" key_file = "{own}" auto_encrypt {{ allow_tls = true }}',)
    # In virtual time, a reload takes less than a millisecond, and each request during the long wait costs CPU time.
    short_pause, long_pause = (0, 0.5) if current_back_end().is_virtual else (0.02, 0.02)
    with running(cluster):
        with requests_succeed(cluster.agents, short_pause):
            first_root = client.http("GET", "/v1/connect/ca/roots")["ActiveRootID"]
            settings = {"Provider": "consul", "Config": {"PrivateKey": Path(new.issue("connect")[1]).read_text()}}
            client.http("PUT", "/v1/connect/ca/configuration", settings)
            assert client.http("GET", "/v1/connect/ca/roots")["ActiveRootID"] != first_root

            install(trusted, [old.file, new.file], cluster.agents)
            install(own, new.issue("new_server", SERVER_NAME), cluster.agents)
            install(trusted, [new.file], cluster.agents)
        with requests_succeed(cluster.agents, long_pause):
            until(lambda: client.log().count("certificate issued") == 2, "the renewal", ROTATION_SECONDS + TIMEOUT_SECONDS)
