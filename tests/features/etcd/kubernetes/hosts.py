"""Hosts of a control plane, with the certificates and the manifest of etcd that the real kubeadm writes.

Each host is a network namespace and a directory. A thread replaces the kubelet, which would need a container runtime.
"""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import yaml

from tests.framework.features.etcd.helpers import require
from tests.framework.features.etcd.programs import run
from tests.framework.namespaces import moved_into
from tests.framework.network import Network, network
from tests.framework.waiting import until

SIZE = 3
TIMEOUT_SECONDS = 180
"""Limit for what must succeed. Many programs share the machine in this test."""
_ETCD_TAG = "3.5.30-0"
"""kubeadm selects the flags by this version."""
_MACHINE = Path(__file__).parent / "machine"
_CERTIFICATES = ("etcd-ca", "etcd-server", "etcd-peer", "etcd-healthcheck-client", "apiserver-etcd-client")


class Host:
    def __init__(self, directory: Path, hosts: Network, number: int) -> None:
        self.name, self.address, self.prefix = f"cp{number + 1}", hosts.addresses[number], hosts.prefix(number)
        self.peer_url = f"https://{self.address}:2380"
        self.root = directory / self.name
        self.data_dir = self.root / "var/lib/etcd"
        self.pki = self.root / "etc/kubernetes/pki"
        self.manifest = self.root / "etc/kubernetes/manifests/etcd.yaml"
        self.member: subprocess.Popen[bytes] | None = None
        """Process of the static pod."""
        for path in (self.pki / "etcd", self.manifest.parent, self.root / "var/lib", self.root / "image"):
            path.mkdir(parents=True)
        (self.root / "image/etcd").symlink_to(Path(sys.executable).with_name("discovery"))

    def run(self, commands: str, **variables: str) -> str:
        """Run commands that were written for a real host, and return their output. They must succeed."""
        for path in ("/etc/kubernetes", "/var/lib/etcd"):
            commands = commands.replace(path, f".{path}")
        programs = [_MACHINE, Path(sys.executable).parent, Path(require("etcdctl")).parent, os.environ["PATH"]]
        environment = {"PATH": os.pathsep.join(map(str, programs)), "NAME": self.name, "ADDRESS": self.address, **variables}
        # A pipe would stay open in the servers that the commands leave in the background.
        log = self.root / "commands.log"
        with log.open("w") as output:
            command = [*self.prefix, "bash", "-euxo", "pipefail", "-c", commands]
            subprocess.run(
                command, cwd=self.root, env=environment, stdout=output, stderr=output, timeout=2 * TIMEOUT_SECONDS, check=True
            )
        return log.read_text()

    def run_kubeadm(self, etcd_flags: dict[str, str]) -> None:
        """Write the certificates and the manifest. An existing CA is used."""
        version = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
        node = {
            "kind": "InitConfiguration",
            "localAPIEndpoint": {"advertiseAddress": self.address},
            "nodeRegistration": {"name": self.name, "criSocket": "unix:///none"},
        }
        arguments = [{"name": name, "value": value} for name, value in etcd_flags.items()]
        cluster = {
            "kind": "ClusterConfiguration",
            "kubernetesVersion": run(require("kubeadm"), "version", "--output=short").strip().partition("-")[0],
            "certificatesDir": str(self.pki),
            "etcd": {"local": {"imageTag": _ETCD_TAG, "dataDir": str(self.data_dir), "extraArgs": arguments}},
        }
        config = self.root / "kubeadm.yaml"
        config.write_text("\n---\n".join(json.dumps(version | document) for document in (node, cluster)))
        phase = [*self.prefix, require("kubeadm"), "init", "phase"]
        for certificate in _CERTIFICATES:
            run(*phase, "certs", certificate, f"--config={config}")
        run(*phase, "etcd", "local", f"--config={config}", "--dry-run", KUBEADM_INIT_DRYRUN_DIR=str(self.root))

    def start_pod(self) -> None:
        """Give the manifest that kubeadm has written to the kubelet."""
        (self.root / "etcd.yaml").rename(self.manifest)

    def etcdctl(self, *words: str) -> str:
        files = {"cacert": "ca.crt", "cert": "healthcheck-client.crt", "key": "healthcheck-client.key"}
        flags = [f"--{flag}={self.pki / 'etcd' / name}" for flag, name in files.items()]
        flags += [f"--{kind}-timeout={TIMEOUT_SECONDS}s" for kind in ("dial", "command")]
        return run(*self.prefix, require("etcdctl"), "--endpoints=https://127.0.0.1:2379", *flags, *words)

    def add_member(self, host: Host) -> None:
        def is_added() -> bool:
            # etcd rejects this until its members have been connected for five seconds.
            with contextlib.suppress(AssertionError):
                self.etcdctl("member", "add", host.name, f"--peer-urls={host.peer_url}")
                return True
            return host.peer_url in self.etcdctl("member", "list")

        until(is_added, f"etcd to add {host.name}", TIMEOUT_SECONDS)

    def probe(self, path: str) -> str:
        """Request a path of the port that the kubelet probes. Raises `OSError`."""
        with moved_into(f"/run/netns/{self.prefix[-1]}"):
            return str(urllib.request.urlopen(f"http://127.0.0.1:2381{path}", timeout=15).read().decode())

    def wait_until_ready(self) -> None:
        until(lambda: self.member and self.probe("/readyz") and self.probe("/livez"), f"{self.name} to be ready", TIMEOUT_SECONDS)

    def stop_member(self) -> None:
        if member := self.member:
            member.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                member.wait(30)  # The default grace period of a pod.
            member.kill()
            member.wait()
            self.member = None

    def run_kubelet(self, stopped: threading.Event) -> None:
        """Run the command of the manifest while that file exists. Restart it if it ends, or if the file changes."""
        current = None
        while not stopped.wait(0.1):
            has_ended = self.member is not None and self.member.poll() is not None
            try:
                wanted = self.manifest.read_text()
            except FileNotFoundError:
                wanted = None
            if wanted != current or has_ended:
                self.stop_member()
                if wanted:
                    self._start_member(wanted)
                current = wanted

    def _start_member(self, manifest: str) -> None:
        (container,) = yaml.safe_load(manifest)["spec"]["containers"]
        name, *flags = container["command"]
        program = self.root / "image" / name if "discovery" in container["image"] else require(name)
        with (self.root / "pod.log").open("ab") as log:
            self.member = subprocess.Popen([*self.prefix, program, *flags], stdout=log, stderr=log, cwd=self.root)
        (self.root / "pod.pid").write_text(str(self.member.pid))

    def lose_member(self) -> None:
        """Kill the member for good, and delete its data."""
        member = self.member
        assert member is not None
        self.manifest.rename(self.root / "etc/kubernetes/etcd.yaml")
        member.kill()
        until(lambda: self.member is None, f"the kubelet of {self.name} to remove the pod", TIMEOUT_SECONDS)
        shutil.rmtree(self.data_dir)

    def kill_all(self) -> None:
        """End all processes of this host, also those that run in the background."""
        for process_id in run("ip", "netns", "pids", self.prefix[-1]).split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(process_id), signal.SIGKILL)


def _join(hosts: list[Host], etcd_flags: dict[str, str]) -> None:
    """Start the members as `kubeadm init` and `kubeadm join` do. Each manifest lists only the members up to its own."""
    first, *others = hosts
    first.run_kubeadm(etcd_flags)
    first.start_pod()
    members = [f"{first.name}={first.peer_url}"]
    for host in others:
        members.append(f"{host.name}={host.peer_url}")
        for name in ("ca.crt", "ca.key"):
            shutil.copy(first.pki / "etcd" / name, host.pki / "etcd")
        host.run_kubeadm(etcd_flags | {"initial-cluster": ",".join(members), "initial-cluster-state": "existing"})
        first.wait_until_ready()
        first.add_member(host)
        host.start_pod()
        host.wait_until_ready()


@contextlib.contextmanager
def run_hosts(directory: Path, etcd_flags: dict[str, str]) -> Iterator[list[Host]]:
    """Start three hosts with a real etcd. Add the ends of their logs to an exception of the block."""
    with network(SIZE, "10.1.0.1") as created:
        hosts = [Host(directory, created, number) for number in range(SIZE)]
        stopped = threading.Event()
        kubelets = [threading.Thread(target=host.run_kubelet, args=(stopped,)) for host in hosts]
        for kubelet in kubelets:
            kubelet.start()
        try:
            _join(hosts, etcd_flags)
            yield hosts
        except Exception as error:
            for log in sorted(directory.glob("cp*/**/*.log")):
                error.add_note(f"{log}:\n{log.read_text(errors='replace')[-2000:]}")
            raise
        finally:
            stopped.set()
            for host, kubelet in zip(hosts, kubelets, strict=True):
                kubelet.join()
                host.kill_all()
                host.stop_member()
