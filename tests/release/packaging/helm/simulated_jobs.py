"""Jobs that run as processes, with the permissions of their service accounts, for an API server without a kubelet."""

import os
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.framework.features.kubernetes.api_server import ApiServer
from tests.release.packaging.builds import PROGRAM
from tests.release.packaging.kubelets import WAIT_SECONDS

_MOUNT_ACCOUNT = """
mount -t tmpfs tmpfs /var/run
mkdir -p /var/run/secrets/kubernetes.io
ln -s "$TMPDIR" /var/run/secrets/kubernetes.io/serviceaccount
exec "$@"
"""


def run_job(api: ApiServer, directory: Path, namespace: str, job: Any) -> subprocess.CompletedProcess[str]:
    """Run the container in the `spec` of a Job. `directory` is that of the API server."""
    pod = job["template"]["spec"]
    (container,) = pod["containers"]
    account = f"/api/v1/namespaces/{namespace}/serviceaccounts/{pod['serviceAccountName']}"
    with tempfile.TemporaryDirectory(dir=directory) as files, api.connect() as client:
        Path(files, "token").write_text(api.call("POST", f"{account}/token", {"spec": {}})["status"]["token"])
        Path(files, "ca.crt").symlink_to(directory / "apiserver.crt")
        variables = {item["name"]: item["value"] for item in container["env"]}
        variables |= {"KUBERNETES_SERVICE_HOST": client.base_url.host, "KUBERNETES_SERVICE_PORT": str(client.base_url.port)}
        variables |= {"PATH": f"{PROGRAM.parent}:{os.environ['PATH']}", "TMPDIR": files}
        command = ["unshare", "--mount", "sh", "-ec", _MOUNT_ACCOUNT, "sh"]
        command += [word.replace("$$", "$") for word in container["command"]]
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=False, timeout=WAIT_SECONDS)


@contextmanager
def running_hooks(api: ApiServer, directory: Path) -> Iterator[None]:
    """Run each Job that is a hook of Helm, and report its end. Its output is in the file `hook.log` of `directory`."""
    is_done = threading.Event()

    def run_new_hooks() -> None:
        while not is_done.wait(0.1):
            for job in api.call("GET", "/apis/batch/v1/jobs")["items"]:
                metadata = job["metadata"]
                if "helm.sh/hook" in metadata.get("annotations", {}) and not job["status"]:
                    done = run_job(api, directory, metadata["namespace"], job["spec"])
                    (directory / "hook.log").write_text(done.stdout + done.stderr)
                    job["status"] = _describe_end(metadata["creationTimestamp"], has_failed=done.returncode != 0)
                    api.call("PUT", f"/apis/batch/v1/namespaces/{metadata['namespace']}/jobs/{metadata['name']}/status", job)

    with ThreadPoolExecutor(1) as executor:
        running = executor.submit(run_new_hooks)
        try:
            yield
        finally:
            is_done.set()
            running.result()


def _describe_end(time: str, *, has_failed: bool) -> dict[str, Any]:
    kinds = ("FailureTarget", "Failed") if has_failed else ("SuccessCriteriaMet", "Complete")
    status = {"startTime": time, "conditions": [{"type": kind, "status": "True"} for kind in kinds]}
    return status | ({"failed": 1} if has_failed else {"succeeded": 1, "completionTime": time})
