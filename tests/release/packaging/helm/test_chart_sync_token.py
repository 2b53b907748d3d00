"""The script of the chart's Job that creates the token of the catalog sync, with a real server."""

import os
import subprocess
from pathlib import Path
from typing import Final

from tests.framework.agents import HTTP_PORT, Agent, run_agent
from tests.framework.installed_programs import needs
from tests.framework.paths import ROOT
from tests.framework.waiting import until

from .charts import render

pytestmark = [needs("curl"), needs("jq"), needs("helm")]

SCRIPT: Final = ROOT / "packaging/helm/discovery/files/sync-token.sh"
ROOT_TOKEN, FIRST, SECOND = (f"00000000-0000-4000-8000-00000000000{digit}" for digit in "123")
SETTINGS: Final = f"""acl {{
  enabled = true
  default_policy = "deny"
  tokens {{
    initial_management = "{ROOT_TOKEN}"
  }}
}}
"""


def run_job(server: Agent, directory: Path, secret: str, node: str = "k8s-sync") -> str:
    """Run the script without TLS, and with `directory` in place of the mounted secrets. Return its output."""
    files = {"server/acl.hcl": SETTINGS, "sync/token": secret, "tls/ca.pem": "", "tls/agent.pem": "", "tls/agent-key.pem": ""}
    for name, content in files.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(content)
    script = SCRIPT.read_text().replace("/etc/discovery", str(directory))
    script = script.replace("https://$SERVERS:8501", f"http://{server.address}:{HTTP_PORT}")
    job = next(item for name, item in render({"sync": {"enabled": True}}).items() if name.startswith("Job/discovery-sync-token"))
    env = {item["name"]: item["value"] for item in job["spec"]["template"]["spec"]["containers"][0]["env"]}
    variables = (
        os.environ | {name: env[name].replace("k8s-sync", node) if node else "" for name in env} | {"TMPDIR": str(directory)}
    )
    done = subprocess.run(["bash", "-c", script], env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def has_token(server: Agent, secret: str) -> bool:
    return server.status_of("GET", f"/v1/acl/token/self?token={secret}")[0] == 200


def test_job_does_not_create_a_deleted_token_again(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", "-dev", f"-hcl={SETTINGS}") as server:
        until(lambda: has_token(server, ROOT_TOKEN), "the management token")
        run_job(server, tmp_path, FIRST)
        token = server.http("GET", f"/v1/acl/token/self?token={FIRST}")
        assert [policy["Name"] for policy in token["Policies"]] == ["kubernetes-sync"]
        assert "exists" in run_job(server, tmp_path, FIRST)

        server.http("DELETE", f"/v1/acl/token/{token['AccessorID']}?token={ROOT_TOKEN}")
        # Each run writes the policy, and must keep the record in it for the next one.
        for _ in range(2):
            output = run_job(server, tmp_path, FIRST)
            assert not has_token(server, FIRST)
            assert "has been deleted" in output

        run_job(server, tmp_path, SECOND)
        assert has_token(server, SECOND)
        assert not has_token(server, FIRST)


def test_job_removes_only_the_node_that_the_sync_has_left(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", "-dev", f"-hcl={SETTINGS}") as server:
        until(lambda: has_token(server, ROOT_TOKEN), "the management token")

        def register(node: str, key: str = "external-k8s-cluster") -> int:
            body = {"Node": node, "Address": "127.0.0.1", "NodeMeta": {key: "uid"}, "Service": {"Service": "web"}}
            return server.status_of("PUT", f"/v1/catalog/register?token={FIRST}", body)[0]

        def list_nodes_after_job(node: str) -> list[str]:
            run_job(server, tmp_path, FIRST, node)
            return [each["Node"] for each in server.http("GET", f"/v1/catalog/service/web?token={ROOT_TOKEN}")]

        assert (list_nodes_after_job("foreign"), register("foreign", "other")) == ([], 200)
        assert (list_nodes_after_job("old"), register("old")) == (["foreign"], 200)
        assert list_nodes_after_job("old") == ["foreign", "old"]
        assert (list_nodes_after_job("new"), register("old"), register("new")) == (["foreign"], 403, 200)
        for _ in range(2):
            assert (list_nodes_after_job(""), register("new")) == (["foreign"], 403)
        assert (list_nodes_after_job("new"), register("new")) == (["foreign"], 200)
