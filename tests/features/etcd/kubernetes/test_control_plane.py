"""A control plane of Kubernetes moves from etcd to our servers, and is restored from a backup.

The commands are the `bash` blocks for kubeadm in docs/etcd/migrate.md. KUBERNETES_OBJECTS selects the long form.
"""

import contextlib
import os
import re
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest

from tests.framework.features.kubernetes.api_server import ApiServer
from tests.framework.installed_programs import needs
from tests.framework.waiting import until
from tests.release.docs.pages import DOCS, needs_namespaces

from .controllers import PROGRAMS, Controllers
from .hosts import TIMEOUT_SECONDS, Host, run_hosts
from .workload import CONFIG_MAPS, EVENTS, Watcher, Writer, list_versions

pytestmark = [needs_namespaces, *map(needs, ("kube-apiserver", *PROGRAMS, "kubeadm", "etcd", "etcdctl", "etcdutl", "openssl"))]

IS_LONG = "KUBERNETES_OBJECTS" in os.environ
OBJECTS = int(os.environ.get("KUBERNETES_OBJECTS", 2000))
EVENT_TTL_SECONDS = 60 if IS_LONG else 20
# The long form has Kubernetes' and etcd's default timing. The short one must also pass on an overloaded machine.
CONTROLLER_FLAGS = [] if IS_LONG else ["--leader-elect-lease-duration=900s", "--leader-elect-renew-deadline=800s"]
ETCD_FLAGS = {} if IS_LONG else {"election-timeout": "3000"}


class Commands(NamedTuple):
    """Blocks of the page, in their order."""

    dry_run: str
    migrate: str
    change_image: str
    save: str
    restore: str


class ControlPlane(NamedTuple):
    hosts: list[Host]
    client: httpx.Client
    controllers: Controllers
    writer: Writer
    config_maps: Watcher
    """Served from the API server's cache."""
    events: Watcher
    """Served from etcd's API, because the API server does not cache Events."""


@pytest.fixture
def commands() -> Commands:
    sections = (DOCS / "etcd/migrate.md").read_text().split("\n## ")
    text = "\n".join(section for section in sections if "kubeadm" in section)
    return Commands(*re.findall(r"(?ms)^```bash\n(.*?)^```$", text))


@contextlib.contextmanager
def run_control_plane(directory: Path) -> Iterator[ControlPlane]:
    """Start etcd on three hosts, and Kubernetes' programs on the first. As with kubeadm, they use only the local member."""
    with contextlib.ExitStack() as stack:
        hosts = stack.enter_context(run_hosts(directory, ETCD_FLAGS))
        api, pki = ApiServer(directory, hosts[0].address, hosts[0].prefix), hosts[0].pki
        flags = ["--etcd-servers=https://127.0.0.1:2379", f"--etcd-cafile={pki}/etcd/ca.crt"]
        flags += [f"--etcd-certfile={pki}/apiserver-etcd-client.crt", f"--etcd-keyfile={pki}/apiserver-etcd-client.key"]
        stack.enter_context(api.running_with(*flags, f"--event-ttl={EVENT_TTL_SECONDS}s"))
        client = stack.enter_context(api.connect())
        controllers = stack.enter_context(Controllers(directory, api, CONTROLLER_FLAGS))
        controllers.start_missing()
        api.create_namespace("load")
        writer = Writer(client)
        writer.fill(OBJECTS)
        controllers.deploy("on-etcd")
        config_maps, events = Watcher(client, CONFIG_MAPS), Watcher(client, EVENTS)
        with config_maps.watching(), events.watching():
            yield ControlPlane(hosts, client, controllers, writer, config_maps, events)


@contextlib.contextmanager
def under_writes(plane: ControlPlane, title: str) -> Iterator[None]:
    """Write before, during and after the block. Then check the objects, and what the watchers have received."""

    def wait_for_writes() -> None:
        goal = plane.writer.rounds + 5
        until(lambda: plane.writer.rounds >= goal, "acknowledged writes", TIMEOUT_SECONDS)

    started, lists = time.monotonic(), len(plane.config_maps.gaps)
    with plane.writer.writing():
        wait_for_writes()
        yield
        wait_for_writes()
    seconds, pause = time.monotonic() - started, plane.writer.longest_pause_seconds
    check_objects(plane)
    check_changes(plane)
    print(f"{title}: {seconds:.0f} s, longest pause of writes {pause:.1f} s, {len(plane.config_maps.gaps) - lists} new lists")


def read_stored_names(host: Host) -> set[str]:
    """Return the names of the ConfigMaps without the API server, whose cache could hide a loss."""
    prefix = "/registry/configmaps/load/"
    return {key.removeprefix(prefix) for key in host.etcdctl("get", prefix, "--prefix", "--keys-only").split()}


def check_objects(plane: ControlPlane) -> None:
    writer = plane.writer
    for host in plane.hosts:
        assert read_stored_names(host) - writer.uncertain == writer.stored.keys()
    listed, _ = list_versions(plane.client, CONFIG_MAPS)
    assert {name: version for name, version in listed.items() if name not in writer.uncertain} == writer.stored


def check_changes(plane: ControlPlane) -> None:
    """Check that each acknowledged write has reached the watchers once and in order."""
    writer, config_maps, events = plane.writer, plane.config_maps, plane.events
    until(lambda: config_maps.objects == list_versions(plane.client, CONFIG_MAPS)[0], "the last ConfigMap", TIMEOUT_SECONDS)
    until(lambda: writer.events.keys() <= events.list_added(), "the last Event", TIMEOUT_SECONDS)
    for watcher in (config_maps, events):
        changes = [(change.version, change.name) for change in watcher.changes]
        assert changes == sorted(changes, key=lambda change: change[0])
        # The Events of one lease expire at the same version.
        assert len(set(changes)) == len(changes)
    assert not events.gaps
    # The API server fills its cache anew if its member has had no leader for a while, as can happen on an overloaded machine.
    missed = set(writer.versions) - {change.version for change in config_maps.changes}
    assert not [version for version in missed if not any(version in gap for gap in config_maps.gaps)]


def check_expiry(plane: ControlPlane) -> None:
    """Wait until all Events have expired. None may expire early."""
    created = plane.writer.events
    until(lambda: not list_versions(plane.client, EVENTS)[0], "the Events to expire", EVENT_TTL_SECONDS + TIMEOUT_SECONDS)
    ends = until(lambda: [each for each in plane.events.changes if each.kind == "DELETED" and each.name in created], "deletions")
    # The remaining time of a lease is copied in whole seconds.
    assert min(end.received_at - created[end.name] for end in ends) > EVENT_TTL_SECONDS - 2


def run_everywhere(hosts: list[Host], commands: str) -> list[str]:
    with ThreadPoolExecutor(len(hosts)) as pool:
        return list(pool.map(lambda host: host.run(commands), hosts))


def migrate(plane: ControlPlane, commands: Commands) -> None:
    holders = plane.controllers.read_holders()
    plane.hosts[0].run(commands.dry_run)
    with under_writes(plane, "migration"):
        outputs = run_everywhere(plane.hosts, commands.migrate.replace("migrate etcd", "migrate etcd -yes"))
    assert [host.member for host in plane.hosts] == [None] * len(plane.hosts)
    plane.controllers.deploy("migrated")
    assert plane.controllers.read_holders() == holders
    check_expiry(plane)

    with under_writes(plane, "change of the image"):
        for host, output in zip(plane.hosts, outputs, strict=True):
            host.run(commands.change_image, PID=re.findall(r"in the background as process (\d+)", output)[0])
            host.wait_until_ready()


def restore(plane: ControlPlane, commands: Commands) -> None:
    first, *others = plane.hosts
    saved, _ = list_versions(plane.client, CONFIG_MAPS)
    first.run(commands.save)
    for host in others:
        shutil.copy(first.root / "backup.db", host.root)
    with under_writes(plane, "writes after the backup"):
        plane.controllers.start_missing()
        lost_pods = plane.controllers.deploy("after-backup")
    _, last_version = list_versions(plane.client, CONFIG_MAPS)
    assert plane.config_maps.objects != saved

    for host in plane.hosts:
        host.lose_member()
    run_everywhere(plane.hosts, commands.restore)
    for host in plane.hosts:
        host.wait_until_ready()
        assert read_stored_names(host) - plane.writer.uncertain == saved.keys() - plane.writer.uncertain
        assert len(host.etcdctl("member", "list").splitlines()) == len(plane.hosts)
    until(lambda: plane.config_maps.objects == saved, "the watcher to have the restored objects", TIMEOUT_SECONDS)
    cached, version = list_versions(plane.client, CONFIG_MAPS, resourceVersion="0")
    assert cached == saved
    assert version > last_version
    # Controllers with outdated caches would take the pods of the lost Deployment for those of this one.
    plane.controllers.start_missing()
    assert plane.controllers.deploy("after-backup").isdisjoint(lost_pods)


@pytest.mark.long
@pytest.mark.timeout(3600 if IS_LONG else 1200)
def test_kubernetes_keeps_working_through_migration_and_restore(commands: Commands, tmp_path: Path) -> None:
    with run_control_plane(tmp_path) as plane:
        migrate(plane, commands)
        restore(plane, commands)
