"""The options of the Helm chart that need kubelets: a single server, backups, the web UI, metrics and zones."""

import base64
import json
import re
from typing import Any

import pytest
import yaml

from tests.framework.installed_programs import find, needs
from tests.release.docs.pages import DOCS
from tests.release.packaging.kubelets import Namespace, wait_for

from .charts import ALL_VALUES, METRICS, render

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

SERVER = "discovery-server-0"
SERVERS = "app.kubernetes.io/component=server"
BACKUPS = "/var/lib/discovery-backups"


def read_secret(namespace: Namespace, name: str, key: str) -> str:
    return base64.b64decode(json.loads(namespace.kubectl("get", "secret", name, "--output=json"))["data"][key]).decode()


def run_command(namespace: Namespace, command: str, pod: str = SERVER) -> str:
    """Run `discovery` in a pod as the page does, and return its output or its error."""
    token = read_secret(namespace, "discovery-operator", "management.token")
    script = f"CONSUL_HTTP_TOKEN=$(cat) discovery {command}"
    return namespace.kubectl("exec", "-i", pod, "--container=agent", "--", "sh", "-c", script, text=token, check=False).strip()


def read_address(namespace: Namespace, service: str) -> str:
    return namespace.kubectl("get", "service", service, "--output=jsonpath={.spec.clusterIP}")


def check_web_interface(namespace: Namespace, origin: str) -> None:
    """Send the requests of a browser at `origin`, as an ingress controller passes them on."""
    enclosure, address = namespace.kubernetes.enclosure, read_address(namespace, "discovery-ui")
    (enclosure.directory / "ui-ca.pem").write_text(read_secret(namespace, "discovery-operator-tls", "ca.pem"))
    token = read_secret(namespace, "discovery-operator", "management.token").strip()

    def request(path: str, *flags: str) -> str:
        connection = ["--cacert", "ui-ca.pem", "--noproxy", "*", "--resolve", f"discovery-server:443:{address}", "-m", "15"]
        host = f"Host: {origin.removeprefix('https://')}"
        return enclosure.run("curl", "-sS", *connection, "-H", host, *flags, f"https://discovery-server{path}", check=False)

    write = ("/v1/kv/greeting", "-XPUT", "-d", "hello", "-H", f"Origin: {origin}", "-H", "Sec-Fetch-Site: same-origin")
    wait_for(lambda: "<title>" in request("/ui/"), "the web UI")
    wait_for(lambda: request(*write, "-H", f"X-Consul-Token: {token}").strip() == "true", "a write of the browser")
    assert "Permission denied" in request(*write)


def convert_monitor(namespace: Namespace, endpoint: Any) -> dict[str, Any]:
    """Return the scrape job that the Prometheus Operator makes of an endpoint of a PodMonitor."""

    def read(reference: Any) -> str:
        path = namespace.kubernetes.enclosure.directory / f"scrape-{reference['key']}"
        path.write_text(read_secret(namespace, reference["name"], reference["key"]))
        return str(path)

    tls = endpoint["tlsConfig"]
    targets = [
        {
            "targets": [f"{pod['status']['podIP']}:{port['containerPort']}"],
            "labels": {"__meta_kubernetes_namespace": namespace.name, "__meta_kubernetes_pod_name": name},
        }
        for name, pod in namespace.pods(SERVERS).items()
        for port in pod["spec"]["containers"][0]["ports"]
        if port["name"] == endpoint["port"]
    ]
    return {
        "job_name": "podMonitor",
        "scrape_interval": "1s",
        "scheme": endpoint["scheme"],
        "metrics_path": endpoint["path"],
        "params": endpoint["params"],
        "authorization": {"credentials_file": read(endpoint["authorization"]["credentials"])},
        "tls_config": {
            "server_name": tls["serverName"],
            "ca_file": read(tls["ca"]["secret"]),
            "cert_file": read(tls["cert"]["secret"]),
            "key_file": read(tls["keySecret"]),
        },
        "static_configs": targets,
        "relabel_configs": [
            {re.sub("[A-Z]", r"_\g<0>", key).lower(): value for key, value in step.items()} for step in endpoint["relabelings"]
        ],
    }


def check_metrics(namespace: Namespace, count: int) -> None:
    enclosure = namespace.kubernetes.enclosure
    (endpoint,) = render({"metrics": METRICS})["PodMonitor/discovery-server"]["spec"]["podMetricsEndpoints"]
    (enclosure.directory / "prometheus.yml").write_text(json.dumps({"scrape_configs": [convert_monitor(namespace, endpoint)]}))
    query = f'query=count(process_open_fds{{job="discovery",instance=~"{namespace.name}/discovery-server-."}}) == {count}'
    command = ["curl", "-s", "--noproxy", "*", "127.0.0.1:9090/api/v1/query", "--data-urlencode", query]
    flags = ("--config.file=prometheus.yml", "--storage.tsdb.path=tsdb")
    with enclosure.running(str(find("prometheus")), *flags, log=enclosure.directory / "prometheus.log"):
        wait_for(lambda: '"value"' in enclosure.run(*command, check=False), "the metrics of all servers")


def read_page_values() -> dict[str, Any]:
    """Return the examples of values for backups and for the web interface."""
    sections = re.findall(
        r"^## (?:Backups|Expose the web UI)$.*?```yaml(.*?)```", (DOCS / "kubernetes/helm.md").read_text(), re.S | re.M
    )
    return dict(yaml.safe_load("".join(sections)))


def test_single_server_survives_an_eviction_and_is_restored_from_its_backups(namespace: Namespace) -> None:
    values = read_page_values()
    # The server itself is the store, so that the copy needs real credentials.
    values["servers"]["config"] = (
        values["servers"]["config"]
        .replace('--user \\"$LOGIN\\"', '--oauth2-bearer \\"$LOGIN\\"')
        .replace("https://store.example.com/backups/", "http://127.0.0.1:8500/v1/kv/last-backup")
    )
    values["servers"] |= {"replicas": 1}
    namespace.install(values)
    token = read_secret(namespace, "discovery-operator", "management.token").strip()
    namespace.kubectl("create", "secret", "generic", "backup-credentials", f"--from-literal=LOGIN={token}")
    before = namespace.wait_until_ready(4)[SERVER]
    wait_for(lambda: "last-backup" in run_command(namespace, "kv get -keys"), "the backup command")
    check_web_interface(namespace, values["ui"]["origins"][0])

    # A server without a file makes its next backup at its start.
    namespace.execute(SERVER, "sh", "-c", f"rm {BACKUPS}/*.snap")
    # A drain sends this request.
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": SERVER}})
    namespace.kubectl(
        "create", f"--raw=/api/v1/namespaces/{namespace.name}/pods/{SERVER}/eviction", "--filename=-", text=eviction
    )
    assert namespace.wait_until_ready(4)[SERVER]["status"]["podIP"] != before["status"]["podIP"]
    assert run_command(namespace, "kv get greeting") == "hello"
    file = wait_for(lambda: namespace.execute(SERVER, "ls", BACKUPS).strip(), "a backup")

    namespace.kubectl("delete", "pvc", f"data-{SERVER}", "--wait=false")
    namespace.kubectl("delete", "pod", SERVER)
    wait_for(lambda: "No key exists" in run_command(namespace, "kv get greeting"), "an empty cluster")
    assert "Restored" in run_command(namespace, f"snapshot restore {BACKUPS}/{file}")
    client = next(name for name in namespace.pods() if name.startswith("discovery-client"))
    wait_for(lambda: run_command(namespace, "kv get greeting", client) == "hello", "a client agent to read the restored key")


@needs("prometheus")
def test_one_server_of_each_zone_votes_and_all_are_scraped(namespace: Namespace) -> None:
    servers = {"replicas": 6, "onePerNode": False, "zones": {"redundancy": True}}
    namespace.install({"servers": servers, "clients": {"enabled": False}, "ui": {"service": {"enabled": True}}})
    pods = namespace.wait_until_ready(6, SERVERS)
    zones = {name: pod["spec"]["nodeName"].replace("node", "zone") for name, pod in pods.items()}

    def has_one_voter_in_each_zone() -> bool:
        output = run_command(namespace, "operator autopilot state -format=json")
        servers = json.loads(output)["Servers"].values() if output.startswith("{") else ()
        voters = [server.get("RedundancyZone", "") for server in servers if server["Status"] in ("leader", "voter")]
        found = {server["Name"]: server.get("RedundancyZone") for server in servers}
        return found == zones and sorted(voters) == ["zone1", "zone2", "zone3"]

    wait_for(has_one_voter_in_each_zone, "one voter in each zone")
    check_metrics(namespace, 6)
    url = f"https://{read_address(namespace, 'discovery-ui')}/ui/"
    refusal = namespace.kubernetes.enclosure.run("curl", "-ksS", "--noproxy", "*", url, check=False)
    assert re.match(r"curl: \((35|52|55|56)\)", refusal), "by default, the connection ends without a client certificate"


def test_api_server_accepts_all_values(namespace: Namespace) -> None:
    objects = [item | {"metadata": item["metadata"] | {"namespace": namespace.name}} for item in render(ALL_VALUES).values()]
    namespace.kubectl("create", "--dry-run=server", "--validate=strict", "--filename=-", text="\n".join(map(json.dumps, objects)))
