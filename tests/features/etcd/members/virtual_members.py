"""Members that start from etcd's file in virtual time, and calls of their JSON gateway."""

import base64
import json
import shutil
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.framework.agents import Agent, fresh_address
from tests.framework.waiting import until


class Member(Agent):
    """Member of the cluster `urls`, which has the peer URLs by name. Each start uses the current `settings`."""

    def __init__(self, directory: Path, name: str, address: str, urls: dict[str, str]) -> None:
        super().__init__(directory, name, address=address)
        self.token = ""
        self.settings: dict[str, object] = {
            "name": name,
            "data-dir": str(self.data_dir),
            "listen-client-urls": f"http://{address}:2379",
            "listen-peer-urls": f"{urls[name].partition(':')[0]}://{address}:2380",
            "initial-advertise-peer-urls": urls[name],
            "initial-cluster": ",".join(f"{other}={url}" for other, url in urls.items()),
            "bcrypt-cost": 4,
        }

    def command(self) -> list[str]:
        file = self.log_file.with_suffix(".yml")
        file.write_text(json.dumps(self.settings))
        return [*self.program, "agent", f"-etcd-config={file}", *self.flags]

    def wipe(self) -> None:
        self.kill()
        shutil.rmtree(self.data_dir, ignore_errors=True)

    def call(self, path: str, timeout: float = 15, **fields: object) -> Any:
        """Return the response. Raises `OSError`."""
        headers = {"Authorization": self.token} if self.token else {}
        request = urllib.request.Request(f"http://{self.address}:2379/v3/{path}", json.dumps(fields).encode(), headers)
        with urllib.request.urlopen(request, timeout=timeout) as response:
            return json.load(response)

    def wait_for(self, path: str, **fields: object) -> Any:
        return until(lambda: self.call(path, 15, **fields), f"{path} at {self.name}, see {self.log_file}", 60)

    def write(self, key: str) -> None:
        self.wait_for("kv/put", key=encode(key))

    def list_keys(self) -> set[str]:
        pairs = self.wait_for("kv/range", key=encode("\0"), range_end=encode("\0")).get("kvs", [])
        return {base64.b64decode(pair["key"]).decode() for pair in pairs}

    def list_members(self) -> dict[str, Any]:
        """Return the members by name."""
        return {each.get("name", ""): each for each in self.wait_for("cluster/member/list", linearizable=True)["members"]}

    def wait_for_members(self, members: Sequence[Member]) -> None:
        """Wait until exactly these members are listed, and each has started."""

        def are_listed() -> bool:
            listed = self.call("cluster/member/list", linearizable=True)["members"]
            names = sorted(each["name"] if "clientURLs" in each and "isLearner" not in each else "" for each in listed)
            return names == sorted(member.name for member in members)

        until(are_listed, f"the members at {self.name}, see {self.log_file}", 90)

    def wait_for_log(self, text: str) -> None:
        until(lambda: text in self._read_new_log(), f"{text!r} in {self.log_file}", 60)

    def enable_authentication(self) -> None:
        self.wait_for("auth/user/add", name="root", password="secret")
        self.call("auth/user/grant", user="root", role="root")
        self.call("auth/enable")
        self.log_in()

    def log_in(self) -> None:
        self.token = self.wait_for("auth/authenticate", name="root", password="secret")["token"]


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


@contextmanager
def create_members(
    directory: Path, size: int, scheme: str = "http", hosts: dict[str, str] | None = None
) -> Iterator[list[Member]]:
    """Yield members that do not run yet. With `hosts`, their URLs have host names, whose addresses are put there."""
    addresses = {name: fresh_address() for name in "abcde"[:size]}
    urls = {name: f"{scheme}://{address if hosts is None else f'{name}.test'}:2380" for name, address in addresses.items()}
    if hosts is not None:
        hosts.update({f"{name}.test": address for name, address in addresses.items()})
    members = [Member(directory, name, address, urls) for name, address in addresses.items()]
    try:
        yield members
    finally:
        for member in members:
            member.kill()
