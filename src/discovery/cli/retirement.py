"""`init -retire`: removal of one machine's tokens, member, node and folder, from the operator's workstation.

Each step first looks at what is left, so a run can be repeated or continued. The folder goes last, because it names the node and
has its token. The management token is sent only to the other servers.

A client agent gets a record that keeps its node out of the catalog (`model/retired_nodes.py`). A server gets none: as a member
outside the Raft configuration, it could answer stale reads with its old data. Only a new gossip key keeps it from returning. The
command leaves that rotation to the operator, because it also locks out every image and template that has the old key.
"""

import itertools
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from discovery.cli.client import RequestError
from discovery.cli.cluster_comparison import list_server_names
from discovery.cli.cluster_files import read_setting
from discovery.cli.cluster_tokens import create_operator_client
from discovery.cli.errors import CommandError
from discovery.cli.flags import program_name
from discovery.cli.revocations import describe_copies
from discovery.model.identifiers import fold
from discovery.model.retired_nodes import name_retirement_policy

_WAIT_SECONDS: Final = 60.0
"""Time for gossip to notice that an agent has stopped."""
_POLL_SECONDS: Final = 0.2
_RUNNING: Final = (1, 2)
"""Statuses of a member that is alive or still leaving."""


class Datacenter(NamedTuple):
    """Datacenter of the machine. `operator` is the folder with the operator's certificate, and `servers` are folders too."""

    name: str
    operator: str
    servers: Sequence[str]
    management_token: str


class Retirement:
    """Retirement of the machine `name`: the host of a folder, or the node name of a machine without a folder."""

    def __init__(self, name: str, datacenter: Datacenter, *, has_folder: bool) -> None:
        self._name, self._datacenter, self._has_folder = name, datacenter, has_folder
        self._own_node = read_setting(Path(name, "secrets.hcl"), "node_name") if has_folder else ""
        self._is_server = name in datacenter.servers
        self._others = [host for host in datacenter.servers if host != name]
        if not self._others:
            raise CommandError(f"{datacenter.name} has no folder of another server. Add a server first. Nothing was changed.")
        self._client = create_operator_client(datacenter.operator, self._others, datacenter.management_token)
        self.removed: list[str] = []
        """Descriptions of what this run has removed."""
        self.saved_folder = ""
        self._notes: list[str] = []

    def run(self) -> None:
        """Remove all that is left of the machine. Raises `CommandError` and `RequestError`."""
        node, node_id, address = self._find_node()
        if node:
            is_peer = any(peer["Node"] == node for peer in self._list_peers())
            is_tagged = any(each["Name"] == node and each["Tags"].get("role") == "consul" for each in self._list_members())
            self._is_server = self._is_server or is_peer or is_tagged
            if self._is_server and not self._has_folder:
                self._refuse_other_name(node, address)
            if is_peer and self._is_running(node):
                self._check_majority(node)
                if self._has_folder:
                    self._request_leave()
            self._delete_tokens(node)
            if not self._is_server:
                self._bar_client(node, node_id)
            self._wait_until_stopped(node)
            self._remove_member(node)
            self._deregister(node)
        if self._has_folder:
            self._move_folder()

    def _find_node(self) -> tuple[str, str, str]:
        """Return the machine's node name, node ID and address. Each is empty if it is not known."""
        # A server that has restarted does not list the members that failed before.
        known = {each["Node"]: (each["ID"], each["Address"]) for each in self._get("/v1/catalog/nodes")}
        known |= {each["Name"]: (each["Tags"].get("id", ""), each["Addr"]) for each in self._list_members()}
        name = self._own_node if self._has_folder else self._name
        names = {name} if name else list_server_names(self._name)
        nodes = {node for node in known if fold(node) in map(fold, names)}
        if not name:
            nodes = {node for node, (node_id, address) in known.items() if node_id and address in names} or nodes
            nodes = nodes & {peer["Node"] for peer in self._list_peers()} or nodes
        if len(nodes := nodes & {name} or nodes) > 1:
            found = ", ".join(sorted(nodes))
            raise CommandError(
                f"{self._name} fits several nodes: {found}. Retire them by their names first. Nothing was changed."
            )
        node = next(iter(nodes), name)
        return node, *known.get(node, ("", ""))

    def _refuse_other_name(self, node: str, address: str) -> None:
        """Refuse the node name of a server that has a folder, which would remain."""
        for host in self._datacenter.servers:
            if {node, address} & list_server_names(host):
                raise CommandError(f"{node} is the server of the folder {host}. Use -retire={host}. Nothing was changed.")

    def _bar_client(self, node: str, node_id: str) -> None:
        """Take a client agent's node out of the catalog for good, even while the agent runs."""
        name = name_retirement_policy(node_id)

        def has_policy() -> bool:
            return any(policy["Name"] == name for policy in self._get("/v1/acl/policies"))

        if not node_id:
            self._notes.append("The cluster has no ID of this node, so only a new gossip key keeps it out of the catalog.")
        elif not has_policy():
            self._client.put("/v1/acl/policy", {"Name": name, "Description": f"Keeps the retired node {node} out of the catalog"})
            # A secondary datacenter has to copy it from the primary one.
            _wait(has_policy, f'{self._datacenter.name} lacks the policy {name}. Check "operator replication status".')
        self._deregister(node)

    def _delete_tokens(self, node: str) -> None:
        """Delete the token of the folder, and all whose only right is to be this node, such as replaced ones."""
        identity = {"NodeName": node, "Datacenter": self._datacenter.name}
        tokens = {}
        for token in self._get("/v1/acl/tokens"):
            if identity not in (identities := token.get("NodeIdentities") or []):
                continue
            if len(identities) == 1 and not any(token.get(kind) for kind in ("Policies", "Roles", "ServiceIdentities")):
                tokens[token["AccessorID"]] = token
            else:
                self._notes.append(f"The token {token['AccessorID']} can write this node, but has other rights too. Check it.")
        if self._own_node and (secret := read_setting(Path(self._name, "secrets.hcl"), "agent")):
            response = self._client.with_token(secret).get("/v1/acl/token/self", accept=(200, 403))
            # The operator may have entered a token that other machines use too.
            if response.status == 200 and identity in (response.json().get("NodeIdentities") or []):
                tokens[response.json()["AccessorID"]] = response.json()
            elif response.status == 200:
                self._notes.append(f"The agent token {response.json()['AccessorID']} is not for this node alone. Replace it.")
        for accessor, token in tokens.items():
            self._client.delete(f"/v1/acl/token/{accessor}")
            self.removed.append(f"token {accessor} ({token.get('Description', '')})")
        self._notes = [note for note in self._notes if not any(accessor in note for accessor in tokens)]
        if tokens and (warning := describe_copies(self._client, list(tokens))):
            self._notes.append(warning)

    def _wait_until_stopped(self, node: str) -> None:
        """Wait for gossip to report the end of the agent. A running agent would join again after `force-leave`."""
        if self._is_running(node):
            print(f"Waiting up to {_WAIT_SECONDS:.0f} s until the agent of {node} has stopped", file=sys.stderr)
        _wait(
            lambda: not self._is_running(node),
            f"The agent of {node} still runs{'' if self._is_server else ', but its node and its own token are removed'}."
            ' Stop it with "systemctl disable --now discovery", or disconnect its machine.',
        )

    def _check_majority(self, node: str) -> None:
        servers = self._client.get("/v1/operator/autopilot/health", accept=(200, 429)).json()["Servers"]
        voters = [server for server in servers if server["Voter"] and server["Name"] != node]
        if 2 * (healthy := sum(server["Healthy"] for server in voters)) <= len(voters):
            raise CommandError(
                f"Without {node}, only {healthy} of {len(voters)} voters would be healthy, which is no majority. Repair or retire"
                " the failed servers first, or add a server. Nothing was changed."
            )

    def _request_leave(self) -> None:
        token = read_setting(Path(self._name, "secrets.hcl"), "agent_recovery")
        client = create_operator_client(self._datacenter.operator, [self._name], token)
        try:
            client._replace(timeout_seconds=_WAIT_SECONDS).put("/v1/agent/leave")
        except RequestError as error:
            # Gossip lists a server as alive for some seconds after its failure.
            print(f"Warning: {self._name} has not confirmed that it leaves: {error}", file=sys.stderr)

    def _remove_member(self, node: str) -> None:
        for peer in self._list_peers():
            if peer["Node"] == node:
                self._client.delete("/v1/operator/raft/peer", params={"id": peer["ID"]})
                self.removed.append(f"server {node}")
        for name, params in ((node, {}), (f"{node}.{self._datacenter.name}", {"wan": "1"})):
            if any(member["Name"] == name for member in self._get("/v1/agent/members", params)):
                self._client.put(f"/v1/agent/force-leave/{quote(name)}", None, {**params, "prune": True})
                self.removed.append(f"member {name}")

    def _deregister(self, node: str) -> None:
        if self._get(f"/v1/catalog/node/{quote(node)}"):
            self._client.put("/v1/catalog/deregister", {"Node": node})
            self.removed.append(f"node {node}, with its services, checks and sessions")

    def _move_folder(self) -> None:
        """Move the folder to where `init` ignores it. It is not deleted, because it may have files and edits of the operator."""
        parent = next(path for number in itertools.count(1) if not os.path.lexists(path := Path(f"retired_{number}")))
        try:
            parent.mkdir(mode=0o700)
            self.saved_folder = str(Path(self._name).rename(parent / self._name))
        except OSError as error:
            raise CommandError(f"{self._name} cannot be moved to {parent}: {error.strerror}. Correct that, and repeat.") from None
        self.removed.append(f"folder {self._name}. It is now {self.saved_folder}: take out your own files, and delete it.")

    def _is_running(self, node: str) -> bool:
        return any(each["Name"] == node and each["Status"] in _RUNNING for each in self._list_members())

    def _list_members(self) -> list[Any]:
        return list(self._get("/v1/agent/members"))

    def _list_peers(self) -> list[Any]:
        return list(self._get("/v1/operator/raft/configuration")["Servers"])

    def _get(self, path: str, params: Mapping[str, str] | None = None) -> Any:
        return self._client.get(path, params).json() or []

    def describe(self) -> str:
        """Return what was removed, and the steps that remain."""
        if not self.removed:
            return f"==> {self._name} is not a folder here, nor a member or node of {self._datacenter.name}. Nothing was changed."
        program, rotate = program_name(), f'Run "{program_name()} keyring rotate".'
        if self._is_server:
            steps = [
                f"Disable its service. {rotate} Until then, the server can join again.",
                f'Run "{program} init -overwrite" with the remaining servers, and copy the folders.',
                "Unless its disk is wiped, replace all tokens and the authority. It has the management token and all data.",
            ]
        else:
            steps = [f"Unless its disk is wiped, it can still join gossip. {rotate}"]
            if not self._own_node:
                steps.append(f'If it also has the shared agent token, run "{program} init -replace-token=agent".')
        lines = ["==> Removed:", "", *(f"      {text}" for text in self.removed), ""]
        lines += ['==> What remains to do (see "Retire a machine" in docs/agents.md):', ""]
        return "\n".join([*lines, *(f"      {text}" for text in (*steps, *self._notes))])


def _wait(is_done: Callable[[], bool], problem: str) -> None:
    deadline = time.monotonic() + _WAIT_SECONDS
    while not is_done():
        if time.monotonic() >= deadline:
            raise CommandError(f"{problem} Then repeat this command.")
        time.sleep(_POLL_SECONDS)
