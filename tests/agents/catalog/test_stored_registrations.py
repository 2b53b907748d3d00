"""An agent reports the success of a registration only when it is in the data directory."""

from pathlib import Path

from discovery.local.persist import file_name
from tests.framework.agents import Cluster, running

WEB = {"Name": "web", "Check": {"TTL": "1h"}}
CHANGES = (
    ("service/register", WEB),
    ("check/register", {"Name": "memory", "TTL": "1h"}),
    ("check/deregister/memory", None),
    ("maintenance?enable=true", None),
    ("service/maintenance/web?enable=true", None),
    ("service/drain/web?wait=10m", None),
    ("service/deregister/web", None),
    # The status 404 would tell a client that its first attempt has succeeded.
    ("service/deregister/web", None),
    ("check/deregister/memory", None),
)


def test_changes_fail_while_they_cannot_be_stored_but_others_succeed(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1)) as cluster:
        [agent] = cluster.servers
        agent.http("PUT", "/v1/agent/check/register", {"Name": "heartbeat", "TTL": "1h"})
        # A file cannot take the name of a directory.
        files = (("services", "web"), ("checks", "memory"), ("checks", "_node_maintenance"))
        obstacles = [agent.data_dir / directory / file_name(name) for directory, name in files]
        for obstacle in obstacles:
            obstacle.mkdir(parents=True)
        for path, body in CHANGES:
            status, _, text = agent.status_of("PUT", f"/v1/agent/{path}", body)
            assert (status, b"a restart would undo it" in text) == (500, True), (path, text)
        agent.http("PUT", "/v1/agent/check/pass/heartbeat")
        agent.http("PUT", "/v1/agent/check/register", {"Name": "disk", "TTL": "1h"})

        for obstacle in obstacles:
            obstacle.rmdir()
        agent.http("PUT", "/v1/agent/maintenance?enable=false")
        agent.kill()
        agent.start().ready()
        assert agent.http("GET", "/v1/agent/checks").keys() == {"heartbeat", "disk"}
        assert agent.http("GET", "/v1/agent/services") == {}
