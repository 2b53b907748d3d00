"""The examined agent: its configuration and its own description. Each of them may be unavailable."""

import os
import time
from concurrent.futures import Future
from pathlib import Path
from typing import Any, Final, cast

from discovery.api_client.client import AgentDescription, Client, RequestError, StatusError
from discovery.api_client.errors import EndpointError
from discovery.api_client.members import Member, parse_member, read_members
from discovery.base.error_kinds import UNAVAILABLE_KINDS, ErrorKind
from discovery.base.identifiers import join_host_port
from discovery.base.redaction import Redactor
from discovery.cli.client import CommandAdvisor
from discovery.cli.commands import agent
from discovery.cli.endpoint import AGENT_FLAGS, resolve_endpoint
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.config.addresses import UNIX_PREFIX, is_unspecified
from discovery.config.load import LoadedConfig, load
from discovery.config.options import Options
from discovery.config.sources.tree import ConfigError
from discovery.daemon.preflight import check_definitions
from discovery.features.diagnostics.blocking_calls import has_finished, start_call
from discovery.syntax.duration import Duration

TARGET_FLAGS: Final = (
    *AGENT_FLAGS,
    # The default exceeds `rpc_hold_timeout`, after which a server states why it has no leader.
    Flag("timeout", FlagType.DURATION, "Time to wait for each response from the agent.", Duration.from_seconds(10)),
    *(flag._replace(group="Options of the Agent") for flag in agent.FLAGS),
)
DISK_SECONDS: Final = 8.0
"""Time after which a disk counts as hung."""
REPAIR_DISK: Final = 'Check "dmesg" for a failed device, an unreachable network mount or a frozen file system.'
_CHECK_SECONDS: Final = 12.0
"""Minimum time for the checks. The files and the agent's description may use up `DISK_SECONDS` plus `-timeout` before."""


class Target:
    """Facts that several checks need. The constructor collects them, and raises `CommandError` for invalid flags."""

    def __init__(self, args: Arguments) -> None:
        if args.positional:
            raise CommandError(f'Unexpected argument "{args.positional[0]}". Pass files with -config-file or -config-dir.')
        timeout = args.duration("timeout")
        if timeout.seconds <= 0:
            raise CommandError(f"-timeout is {timeout}, expected a positive duration such as 10s")
        self._deadline = time.monotonic() + DISK_SECONDS + timeout.seconds + _CHECK_SECONDS
        self.is_config_hung = False
        self.config: LoadedConfig | None = None
        self.config_error: ConfigError | None = None
        self.features = args.load_schema().features
        if args.explicit & {flag.name for flag in agent.FLAGS}:
            self._load_config(args)
        self.options = self.config.options if self.config else None
        creation = start_call(lambda: _create_client(args, self.options))
        if not self._is_ready_for_checks(creation):
            raise CommandError(f"Timed out reading the token file. {REPAIR_DISK}")
        self.client = creation.result()
        self.redact = Redactor([self.client.endpoint.token, *(self.config.secrets if self.config else ())])
        self.description: AgentDescription = {}
        """Response of `/v1/agent/self`. Empty if the request failed."""
        self.members: list[Member] = []
        self.agent_error: RequestError | None = None
        self.token_error: StatusError | None = None
        """Rejection of the given token, if the recovery token was used instead."""
        self._agent_client = self.client
        try:
            self._read_agent()
        except RequestError as error:
            self.agent_error = error
        except EndpointError as error:
            # The TLS files are unusable, which the check of the certificates explains.
            self.agent_error = RequestError(f"tls: {error}")

    @property
    def remaining_seconds(self) -> float:
        """Time until the deadline of the whole examination."""
        return self._deadline - time.monotonic()

    def _is_ready_for_checks(self, call: Future[Any]) -> bool:
        return has_finished(call, self.remaining_seconds - _CHECK_SECONDS)

    def _fetch(self, path: str) -> Any:
        """Return a response of the agent. The client's own timeout covers neither files, name lookups nor a slow body."""
        request = start_call(lambda: self._agent_client.get(path).json())
        if not self._is_ready_for_checks(request):
            advice = "Check that the agent is not overloaded, that its hostname resolves, and that the TLS files can be read."
            raise RequestError(f"no complete response from {self.client.endpoint.url} in time", advice)
        return request.result()

    def _load_config(self, args: Arguments) -> None:
        loading = start_call(lambda: load(self.features, agent.create_sources(args)))
        validation = start_call(lambda: check_definitions(self.features, loading.result()))
        if not has_finished(validation, DISK_SECONDS):
            self.is_config_hung = True
            return
        try:
            self.config = loading.result()
            validation.result()
        except ConfigError as error:
            self.config_error = error

    def _read_agent(self) -> None:
        try:
            description = self._fetch("/v1/agent/self")
        except StatusError as error:
            if error.status not in (403, 500) or not (token := self._find_recovery_token()):
                raise
            self._agent_client = self.client.with_token(token)
            try:
                description = self._fetch("/v1/agent/self")
            except StatusError:
                raise error from None
            self.token_error = error
        if not isinstance(description, dict) or not description.keys() >= {"Config", "DebugConfig", "Member", "Stats"}:
            raise RequestError("unexpected response, not the description of an agent")
        name = description["Config"]["NodeName"]
        if self.options and name != self.options.node_name:
            raise OtherNodeError(f"The agent at {self.client.endpoint.url} is {name}, expected {self.options.node_name}.")
        self.description = cast(AgentDescription, description)
        self.members = [parse_member(item) for item in self._fetch("/v1/agent/members") or ()]

    def _find_recovery_token(self) -> str:
        """Return the recovery token of the configuration. Empty if the client has the address of a different agent."""
        return self.options.acl.tokens.agent_master if self.options and self.is_configured_address else ""

    @property
    def is_configured_address(self) -> bool:
        """Whether the client has an address of the agent in the configuration, and so may send the tokens from there."""
        if not (options := self.options):
            return False
        endpoint = self.client.endpoint
        own = (options.advertise_addr, *options.addresses.http, *options.addresses.https, "127.0.0.1", "::1", "localhost")
        return bool(endpoint.socket_path) or endpoint.host in own

    @property
    def has_acls(self) -> bool:
        return bool(self.description["Stats"]["consul"]["acl"] != "disabled")

    @property
    def has_new_cluster(self) -> bool:
        return "new_cluster" in self.description.get("Stats", {}).get("dns", {})

    def is_dns_token_denied(self) -> bool:
        """Ask the agent again, because it only learns the permissions of its DNS token from a lookup."""
        return "token_denied" in self._agent_client.describe_agent()["Stats"].get("dns", {})

    def is_set_over_api(self, slot: str) -> bool:
        """Return whether the agent uses a token from the API instead of this key of `acl.tokens`."""
        return slot in self.description["Stats"].get("acl_tokens", {})

    def has_leader(self) -> bool:
        """Return whether the agent knows a leader. The check of Raft explains why it does not."""
        try:
            return bool(self.client.get("/v1/status/leader").json())
        except RequestError:
            return False

    def may_read_node(self) -> bool:
        """Return whether the caller's token may read the agent's node. If not, the catalog seems to be missing it."""
        name = self.description["Config"]["NodeName"]
        return any(member.name == name for member in read_members(self.client))

    @property
    def is_responding(self) -> bool:
        """Whether an agent responds, even if with an error. Status 404 and HTML come from a different application."""
        error = self.agent_error
        return bool(self.description) or (isinstance(error, StatusError) and error.status != 404 and not error.is_html)

    @property
    def is_server(self) -> bool:
        return self.options.server if self.options else bool(self.description and self.description["Config"]["Server"])

    def list_servers(self) -> list[Member]:
        """Return the members that are alive and are servers."""
        return [member for member in self.members if member.type == "server" and member.status == "alive"]

    def list_failed_servers(self) -> list[Member]:
        return [member for member in self.members if member.type == "server" and member.status == "failed"]

    def read_wan_members(self) -> list[Member]:
        """Return the members of the WAN pool, or none if the agent is not in it. Raise `RequestError`."""
        has_pool = self.description and "serf_wan" in self.description["Stats"]
        return read_members(self._agent_client, wan=True) if has_pool else []

    def read_leader_error(self) -> str:
        """Return the error of a request that needs the leader, in which a server states what it waits for. Empty: no error."""
        try:
            self.client.get("/v1/operator/raft/configuration")
        except RequestError as error:
            return error.text if isinstance(error, StatusError) else error.problem
        return ""

    def find_data_dir(self) -> Path | None:
        """Return the data directory, or None if it is unknown, unused or on a different machine."""
        if self.options:
            return None if self.options.dev_mode else Path(self.options.data_dir)
        if not self.description:
            return None
        directory = Path(self.description["DebugConfig"]["DataDir"])
        try:
            return directory if (directory / "node-id").read_text().strip() == self.description["Config"]["NodeID"] else None
        except OSError:
            return None

    def read_gauges(self, name: str) -> list[dict[str, Any]]:
        """Return the agent's gauges with this name after their prefix. Raise `RequestError`."""
        gauges = self._agent_client.get("/v1/agent/metrics").json()["Gauges"] if self.description else []
        return [gauge for gauge in gauges if gauge["Name"].endswith(name)]


class OtherNodeError(RequestError):
    """Response from an agent with a different name than the configuration has."""


def read_if_supported(client: Client, path: str, *, stale: bool = False) -> Any:
    """Return a response, or None if the object or the feature does not exist. Raises `RequestError`."""
    try:
        return client.get(path, {"stale": stale}).json()
    except StatusError as error:
        if error.status == 404 or error.kind in (*UNAVAILABLE_KINDS, ErrorKind.PEERING_DISABLED):
            return None
        raise


def _create_client(args: Arguments, options: Options | None) -> Client:
    if options and not args.text("http-addr") and not os.environ.get("CONSUL_HTTP_ADDR"):
        args = args._replace(values={**args.values, "http-addr": _find_http_address(options)})
    endpoint = resolve_endpoint(args)
    if options:
        # A configuration belongs to one agent, so no other server can stand in.
        endpoint = endpoint._replace(servers=None)
    if options and endpoint.tls and not (endpoint.tls.ca_file or endpoint.tls.ca_path):
        https = options.tls.https
        endpoint = endpoint._replace(tls=endpoint.tls._replace(ca_file=https.ca_file, ca_path=https.ca_path))
    return Client(endpoint, timeout_seconds=args.duration("timeout").seconds, advisor=CommandAdvisor())


def _find_http_address(options: Options) -> str:
    """Return the first configured address of the HTTP API, or an empty string if there is none."""
    for scheme in ("http", "https"):
        port: int = getattr(options.ports, scheme)
        hosts: tuple[str, ...] = getattr(options.addresses, scheme)
        if port <= 0 or not hosts:
            continue
        host = hosts[0]
        if is_unspecified(host):
            host = "::1" if ":" in host else "127.0.0.1"
        return host if host.startswith(UNIX_PREFIX) else f"{scheme}://{join_host_port(host, port)}"
    return ""
