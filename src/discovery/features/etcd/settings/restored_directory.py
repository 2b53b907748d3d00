"""Settings that a directory of `etcdutl snapshot restore` determines.

etcd takes the members from such a directory and ignores `initial-cluster`. kubeadm relies on that: in its manifests, the flag
names only the members that existed when each one joined.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Final, cast

from discovery.base.identifiers import join_host_port
from discovery.config.decode import Setting, Settings
from discovery.features.etcd.files.bbolt import CorruptFile
from discovery.features.etcd.files.database import Member
from discovery.features.etcd.files.directory import EtcdDirectory
from discovery.features.etcd.urls import parse_url

from .peers import find_gossip_port

_SOURCE: Final = "initial-cluster"


def read_restored_directory(settings: Settings) -> Settings:
    """Return the settings that follow from a restored directory. Empty if there is none."""
    values = {key: setting.value for key, setting in settings.items()}
    if not values.get("data_dir"):
        return {}
    is_explicit = "bootstrap" in settings or ("bootstrap_expect" in settings and settings["bootstrap_expect"].alias != _SOURCE)
    directory = EtcdDirectory(str(values["data_dir"]), str(values.get("etcd.wal_dir", "")))
    # The check of the data directory reports these errors.
    with suppress(OSError, CorruptFile, ValueError):
        if members := directory.read_members():
            found: dict[str, object] = {} if is_explicit else _describe_cluster(members, values)
            found["etcd.has_restored_folder"] = True
            return {key: Setting(value, str(directory.database), _SOURCE) for key, value in found.items()}
    return {}


def _describe_cluster(members: list[Member], values: Mapping[str, object]) -> dict[str, object]:
    """Return the values that replace those from `initial-cluster`. Empty unless this server is one of the members."""
    others = [member for member in members if member.name != values.get("node_name")]
    if len(others) != len(members) - 1:
        return {}
    if values.get("etcd.force_new_cluster"):
        return {"bootstrap_expect": 1}
    urls = [parse_url(text) for member in others for text in member.peer_urls[:1]]
    joins = [join_host_port(url.host, find_gossip_port(url.port)) for url in urls]
    configured = cast(list[str], values.get("retry_join", []))
    return {
        "bootstrap_expect": len(members),
        "etcd.initial_cluster": [f"{member.name}={url}" for member in members for url in member.peer_urls],
        "retry_join": list(dict.fromkeys([*configured, *joins])),
    }
