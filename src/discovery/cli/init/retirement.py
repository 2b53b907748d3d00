"""`init -retire`: removal of one machine's tokens, member, node and directory, from the operator's workstation.

Each step first looks at what is left, so a run can be repeated or continued. The directory goes last, because it names the node
and has its token. The management token is sent only to the other servers.

A client agent gets a record that keeps its node out of the catalog (`model/retired_nodes.py`). A server gets none: as a member
outside the Raft configuration, it could answer stale reads with its old data. Only a new gossip key keeps it from returning. The
command leaves that rotation to the operator, because it also locks out every image and template that has the old key.
"""

import itertools
import os
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from discovery.api_client.client import RequestError, StatusError
from discovery.api_client.members import Member, read_members
from discovery.api_client.replies import decode_reply
from discovery.base.error_kinds import ErrorKind
from discovery.base.identifiers import fold
from discovery.cli.errors import CommandError
from discovery.cli.flags import program_name
from discovery.cli.init.cluster_comparison import list_server_names
from discovery.cli.init.cluster_files import read_setting
from discovery.cli.init.cluster_tokens import create_operator_client
from discovery.cli.revocations import describe_copies
from discovery.model.acl import AclToken, NodeIdentity, TemplatedPolicy
from discovery.model.records import Node
from discovery.model.retired_nodes import name_retirement_policy

_WAIT_SECONDS: Final = 60.0
"""Time for gossip to notice that an agent has stopped."""
_POLL_SECONDS: Final = 0.2
_RUNNING: Final = ("alive", "leaving")


class Datacenter(NamedTuple):
    """Datacenter of the machine.

    `operator` is the directory with the operator's certificate, and `servers` are directories too.
    """

    name: str
    operator: str
    servers: Sequence[str]
    management_token: str


class Retirement:
    """Retirement of the machine `name`: the host of a directory, or the node name of a machine without a directory."""

    def __init__(self, name: str, datacenter: Datacenter, *, has_directory: bool) -> None:
        self._name = name
        self._datacenter = datacenter
        self._has_directory = has_directory
        self._own_node = read_setting(Path(name, "secrets.hcl"), "node_name") if has_directory else ""
        self._is_server = name in datacenter.servers
        self._others = [host for host in datacenter.servers if host != name]
        if not self._others:
            raise CommandError(f"{datacenter.name} has no other server directory. Add a server first. Nothing was changed.")
        self._client = create_operator_client(datacenter.operator, self._others, datacenter.management_token)
        self.removed: list[str] = []
        """Descriptions of what this run has removed."""
        self.saved_directory = ""
        self.policy = ""
        """Name of the ACL policy that keeps the node out of the catalog, if there is one."""
        self._notes: list[str] = []

    def run(self) -> None:
        """Remove all that is left of the machine. Raises `CommandError` and `RequestError`."""
        node, node_id, address = self._find_node()
        if node:
            is_peer = any(peer["Node"] == node for peer in self._list_peers())
            is_tagged = any(each.name == node and each.type == "server" for each in self._list_members())
            # A stolen client can announce itself as a server, so its directory has precedence over the gossip tag.
            self._is_server = self._is_server or is_peer or (is_tagged and not self._has_directory)
            if self._is_server and not self._has_directory:
                self._refuse_other_name(node, address)
            if is_peer and self._is_running(node):
                self._check_majority(node)
                if self._has_directory:
                    self._request_leave()
            self._delete_tokens(node)
            if not self._is_server:
                self._bar_client(node, node_id)
            self._wait_until_stopped(node)
            self._remove_member(node)
            self._deregister(node)
            self._note_remaining_tokens(node)
        if self._has_directory:
            self._move_directory()

    def _find_node(self) -> tuple[str, str, str]:
        """Return the machine's node name, node ID and address. Each is empty if it is not known."""
        # The catalog has precedence, because the gossip key is enough to forge a member. Only gossip knows agents that have left.
        known = {each.name: (each.tags.get("id", ""), each.addr) for each in self._list_members()}
        catalog = {each.node: (each.id, each.address) for each in self._list_nodes()}
        registered = {fold(node): claim for node, claim in catalog.items()}
        known = {node: registered.get(fold(node), claim) for node, claim in known.items()} | catalog
        name = self._own_node if self._has_directory else self._name
        names = {name} if name else list_server_names(self._name)
        nodes = {node for node in known if fold(node) in map(fold, names)}
        if not name:
            nodes = {node for node, (node_id, address) in known.items() if node_id and address in names} or nodes
            nodes = nodes & {peer["Node"] for peer in self._list_peers()} or nodes
        if len(nodes := nodes & {name} or nodes) > 1:
            found = ", ".join(sorted(nodes))
            raise CommandError(f"{self._name} matches several nodes: {found}. Retire them by name first. Nothing was changed.")
        node = next(iter(nodes), name)
        return node, *known.get(node, ("", ""))

    def _refuse_other_name(self, node: str, address: str) -> None:
        """Reject the node name of a server that has a directory, which would remain."""
        for host in self._datacenter.servers:
            if {node, address} & list_server_names(host):
                raise CommandError(f"{node} is the server of the directory {host}. Use -retire={host}. Nothing was changed.")

    def _bar_client(self, node: str, node_id: str) -> None:
        """Take a client agent's node out of the catalog for good, even while the agent runs."""
        name = name_retirement_policy(node_id)

        def has_policy() -> bool:
            return any(policy["Name"] == name for policy in self._get("/v1/acl/policies"))

        if not node_id:
            self._notes.append("The cluster has no ID for this node, so only a new gossip key keeps it out of the catalog.")
        elif owner := self._find_other_owner(node, node_id):
            self._notes.append(f"The ID {node_id} was not blocked, because {owner} has it too. Rotate the gossip key now.")
        else:
            if not has_policy():
                description = f"Keeps the retired node {node} out of the catalog"
                self._client.put("/v1/acl/policy", {"Name": name, "Description": description})
                # A later step may fail, and then the summary is not printed.
                print(f"Created the ACL policy {name}", file=sys.stderr)
                # A secondary datacenter has to copy it from the primary one.
                _wait(
                    has_policy, f'{self._datacenter.name} does not have the policy {name}. Check "operator replication status".'
                )
            self.policy = name
            self._notes.append(f"Keep the ACL policy {name}. It keeps {node} out of the catalog.")
        self._deregister(node)

    def _find_other_owner(self, node: str, node_id: str) -> str:
        """Return the name of another node or member with this ID, or an empty string.

        The policy is replicated, so it would also block a node in another datacenter.
        """
        owners = [each.node for each in self._list_nodes() if fold(each.id) == fold(node_id)]
        # If the catalog confirms the ID, a stopped member with that ID is an earlier name of the same machine.
        members = [each for each in self._list_members() if not owners or each.status in _RUNNING]
        owners += [each.name for each in members if fold(each.tags.get("id", "")) == fold(node_id)]
        owners = [name for name in owners if fold(name) != fold(node)]
        for datacenter in self._get("/v1/catalog/datacenters"):
            if datacenter == self._datacenter.name:
                continue
            try:
                nodes = self._list_nodes(datacenter)
            except RequestError as error:
                self._notes.append(
                    f"Check that no node in {datacenter} has the ID {node_id}. Its catalog is unavailable: {error}"
                )
            else:
                owners += [f"{each.node} in {datacenter}" for each in nodes if fold(each.id) == fold(node_id)]
        return next(iter(owners), "")

    def _delete_tokens(self, node: str) -> None:
        """Delete the token of the directory, and all whose only permission is this node's identity, such as replaced ones."""
        tokens = {}
        for token in decode_reply(self._client.get("/v1/acl/tokens"), list[AclToken]):
            if (grants := _list_grants(token)) and all(self._is_node_identity(grant, node) for grant in grants):
                tokens[token.accessor_id] = token
        if self._own_node and (secret := read_setting(Path(self._name, "secrets.hcl"), "agent")):
            response = self._client.with_token(secret).get("/v1/acl/token/self", accept=(200, 403))
            if response.status == 200:
                token = decode_reply(response, AclToken)
                # The operator may have entered a token that other machines use too.
                if any(self._is_node_identity(grant, node) for grant in _list_grants(token)):
                    tokens[token.accessor_id] = token
                else:
                    self._notes.append(f"The agent token {token.accessor_id} is not for this node alone. Replace it.")
        for accessor, token in tokens.items():
            self._client.delete(f"/v1/acl/token/{accessor}")
            self.removed.append(f"token {accessor} ({token.description})")
        if tokens and (warning := describe_copies(self._client, list(tokens))):
            self._notes.append(warning)

    def _is_node_identity(self, grant: object, node: str) -> bool:
        """Return whether `grant` is this node's identity, or the equivalent templated policy for this datacenter alone."""
        datacenter = self._datacenter.name
        if isinstance(grant, TemplatedPolicy) and grant.template_name == "builtin/node" and grant.template_variables:
            scope = grant.datacenters or self._get("/v1/catalog/datacenters")
            return fold(grant.template_variables.name) == fold(node) and scope == [datacenter]
        return isinstance(grant, NodeIdentity) and fold(grant.node_name) == fold(node) and grant.datacenter == datacenter

    def _note_remaining_tokens(self, node: str) -> None:
        """Ask the servers which tokens can still write the node. These are only reported, because other machines may use them."""
        own_accessor = decode_reply(self._client.get("/v1/acl/token/self"), AclToken).accessor_id
        # Logins can create thousands of tokens with the same grants.
        decisions: dict[str, bool] = {}
        for token in decode_reply(self._client.get("/v1/acl/tokens"), list[AclToken]):
            accessor = token.accessor_id
            # A legacy token has its own rules instead of grants.
            key = repr(_list_grants(token) or accessor)
            if key not in decisions:
                query = {"Resource": "node", "Segment": node, "Access": "write"}
                try:
                    response = self._client.post("/v1/internal/acl/authorize", [query], {"accessor": accessor})
                except StatusError as error:
                    if error.kind is not ErrorKind.TOKEN_UNKNOWN:
                        self._notes.append(
                            f"Check whether the token {accessor} can write this node. The servers returned: {error}"
                        )
                    continue
                decisions[key] = response.json()[0]["Allow"]
            if decisions[key] and accessor != own_accessor:
                name = f"{accessor} ({token.description})"
                self._notes.append(f"The token {name} can still write this node. Replace it if the machine had it.")

    def _wait_until_stopped(self, node: str) -> None:
        """Wait for gossip to report the end of the agent. A running agent would join again after `force-leave`."""
        if self._is_running(node):
            print(f"Waiting up to {_WAIT_SECONDS:.0f} s for the agent on {node} to stop", file=sys.stderr)
        _wait(
            lambda: not self._is_running(node),
            f"The agent on {node} is still running{'' if self._is_server else ', but its node and its own token were removed'}."
            ' Stop it with "systemctl disable --now discovery", or disconnect its machine.',
        )

    def _check_majority(self, node: str) -> None:
        servers = self._client.get("/v1/operator/autopilot/health", accept=(200, 429)).json()["Servers"]
        voters = [server for server in servers if server["Voter"] and server["Name"] != node]
        if 2 * (healthy := sum(server["Healthy"] for server in voters)) <= len(voters):
            raise CommandError(
                f"Without {node}, only {healthy} of {len(voters)} voters would be healthy, which is not a quorum. "
                "Fix or retire"
                " the failed servers first, or add a server. Nothing was changed."
            )

    def _request_leave(self) -> None:
        token = read_setting(Path(self._name, "secrets.hcl"), "agent_recovery")
        client = create_operator_client(self._datacenter.operator, [self._name], token)
        try:
            client._replace(timeout_seconds=_WAIT_SECONDS).put("/v1/agent/leave")
        except RequestError as error:
            # Gossip lists a server as alive for some seconds after its failure.
            print(f"Warning: {self._name} did not confirm that it left: {error}", file=sys.stderr)

    def _remove_member(self, node: str) -> None:
        for peer in self._list_peers():
            if peer["Node"] == node:
                self._client.delete("/v1/operator/raft/peer", params={"id": peer["ID"]})
                self.removed.append(f"server {node}")
        for name, params in ((node, {}), (f"{node}.{self._datacenter.name}", {"wan": "1"})):
            if any(member.name == name for member in read_members(self._client, wan="wan" in params)):
                self._client.put(f"/v1/agent/force-leave/{quote(name)}", None, {**params, "prune": True})
                self.removed.append(f"member {name}")

    def _deregister(self, node: str) -> None:
        if self._get(f"/v1/catalog/node/{quote(node)}"):
            self._client.put("/v1/catalog/deregister", {"Node": node})
            self.removed.append(f"node {node}, with its services, checks and sessions")

    def _move_directory(self) -> None:
        """Move the directory to where `init` ignores it.

        It is not deleted, because it may have files and edits of the operator.
        """
        parent = next(path for number in itertools.count(1) if not os.path.lexists(path := Path(f"retired_{number}")))
        try:
            parent.mkdir(mode=0o700)
            self.saved_directory = str(Path(self._name).rename(parent / self._name))
        except OSError as error:
            raise CommandError(f"{self._name} cannot be moved to {parent}: {error.strerror}. Fix that, and retry.") from None
        self.removed.append(f"directory {self._name}. It is now {self.saved_directory}: save any files you need, then delete it.")

    def _is_running(self, node: str) -> bool:
        return any(each.name == node and each.status in _RUNNING for each in self._list_members())

    def _list_members(self) -> list[Member]:
        return read_members(self._client)

    def _list_nodes(self, datacenter: str = "") -> list[Node]:
        return decode_reply(self._client.get("/v1/catalog/nodes", {"dc": datacenter}), list[Node])

    def _list_peers(self) -> list[Any]:
        return list(self._get("/v1/operator/raft/configuration")["Servers"])

    def _get(self, path: str) -> Any:
        return self._client.get(path).json() or []

    def describe(self) -> str:
        """Return what was removed, and the steps that remain."""
        if not self.removed:
            return (
                f"==> {self._name} is not a directory here, nor a member or node of {self._datacenter.name}. Nothing was changed."
            )
        program = program_name()
        rotate = f'Run "{program_name()} keyring rotate".'
        if self._is_server:
            steps = [
                f"Disable its service. {rotate} Until then, the server can join again.",
                f'Run "{program} init -overwrite" with the remaining servers, and copy the directories.',
                "Unless its disk is wiped, replace all tokens and the CA. It has the management token and all data.",
            ]
        else:
            steps = [f"Unless its disk is wiped, it can still join gossip. {rotate}"]
            if not self._own_node:
                steps.append(f'If it also has the shared agent token, run "{program} init -replace-token=agent".')
        lines = ["==> Removed:", "", *(f"      {text}" for text in self.removed), ""]
        lines += ['==> Remaining steps (see "Decommission a node" in docs/operations/agents.md):', ""]
        return "\n".join([*lines, *(f"      {text}" for text in (*steps, *self._notes))])


def _list_grants(token: AclToken) -> list[object]:
    """Return all policies, roles and identities of a token."""
    fields = (token.policies, token.roles, token.service_identities, token.node_identities, token.templated_policies)
    return [grant for field in fields for grant in field or ()]


def _wait(is_done: Callable[[], bool], problem: str) -> None:
    deadline = time.monotonic() + _WAIT_SECONDS
    while not is_done():
        if time.monotonic() >= deadline:
            raise CommandError(f"{problem} Then rerun this command.")
        time.sleep(_POLL_SECONDS)
