"""Tests of the command `agent` before the agent runs: flags, configuration sources and errors."""

from collections.abc import Sequence
from pathlib import Path

import pytest

from discovery.__main__ import load_schema
from discovery.cli.commands import agent
from discovery.cli.flags import FlagType, read_flags
from discovery.config.load import LoadedConfig, Sources
from discovery.config.schema import known_keys
from discovery.model.feature import Schema

_CONSUL_FLAGS = """
    advertise advertise-wan allow-write-http-from alt-domain bind bootstrap bootstrap-expect check_output_max_size client
    config-dir config-file config-format data-dir datacenter default-query-time dev disable-host-node-id disable-keyring-file
    dns-port domain enable-local-script-checks enable-script-checks encrypt grpc-port hcl http-port https-port join join-wan
    log-file log-json log-level log-rotate-bytes log-rotate-duration log-rotate-max-files max-query-time node node-id node-meta
    non-voting-server pid-file primary-gateway protocol raft-protocol recursor rejoin retry-interval retry-interval-wan
    retry-join retry-join-wan retry-max retry-max-wan segment serf-lan-allowed-cidrs serf-lan-bind serf-lan-port
    serf-wan-allowed-cidrs serf-wan-bind serf-wan-port server server-port syslog ui ui-content-path ui-dir
    auto-reload-config read-replica grpc-tls-port license-path
"""
CONSUL_FLAGS = _CONSUL_FLAGS.split()
"""Flags of Consul 1.8.7, followed by those of newer versions."""


class StartRecorder:
    """Replacement for `run_agent` that records its arguments."""

    def __init__(self) -> None:
        self.calls: list[tuple[Sources, LoadedConfig]] = []

    def __call__(self, schema: Schema, sources: Sources, loaded: LoadedConfig) -> int:
        self.calls.append((sources, loaded))
        return 7


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> StartRecorder:
    started = StartRecorder()
    monkeypatch.setattr("discovery.cli.commands.agent.run_agent", started)
    return started


def start(started: StartRecorder, *arguments: str) -> tuple[Sources, LoadedConfig]:
    assert agent.AGENT(arguments, load_schema) == 7
    return started.calls[-1]


def read_error(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    assert agent.AGENT(arguments, load_schema) == 1
    out, err = capsys.readouterr()
    assert out == ""
    return err


def test_agent_supports_all_consul_flags() -> None:
    assert sorted(flag.name for flag in agent.FLAGS) == sorted([*CONSUL_FLAGS, "etcd-config", "sql-port"])


def test_agent_flags_have_help_texts() -> None:
    assert all(flag.help.endswith(".") for flag in agent.FLAGS)


def test_agent_flags_have_the_types_of_their_keys() -> None:
    kinds = {flag.name: flag.type for flag in agent.FLAGS}
    assert {key.path for key in known_keys().values()} >= set(agent._KEYS_BY_FLAG.values())
    assert kinds["server"] is kinds["syslog"] is kinds["rejoin"] is kinds["non-voting-server"] is FlagType.BOOL
    assert kinds["http-port"] is kinds["bootstrap-expect"] is kinds["retry-max"] is FlagType.INT
    assert kinds["join"] is kinds["recursor"] is kinds["node-meta"] is kinds["hcl"] is FlagType.LIST
    assert kinds["client"] is kinds["node"] is FlagType.TEXT
    assert kinds["retry-interval"] is FlagType.DURATION
    assert agent.create_sources(read_flags(agent.FLAGS, ["-retry-interval=1d"])).flags == {"retry_interval": ("24h0m0s",)}


def test_dev_flag_enables_dev_mode(started: StartRecorder) -> None:
    sources, loaded = start(started, "-dev")
    assert sources == Sources(dev=True)
    assert loaded.options.dev_mode


def test_flags_with_one_or_two_dashes_set_options(started: StartRecorder, tmp_path: Path) -> None:
    _, loaded = start(
        started, "-server", f"--data-dir={tmp_path}", "-bind", "127.0.20.9", "--client", "127.0.20.9 127.0.20.10", "-node=one",
        "-bootstrap-expect", "3", "-retry-join=a", "-retry-join", "b", "-retry-interval=5s", "-retry-max=9", "-http-port=18500",
        "-serf-wan-port=-1", "-node-meta=a:b", "-node-meta", "c:d:e", "-domain=example", "-recursor=8.8.8.8",
        "-log-json=false", "-disable-host-node-id=false", "-hcl=raft_trailing_logs = 5", "-rejoin", "-join-wan=w",
        "-check_output_max_size=10", "-allow-write-http-from=127.0.0.0/8", "-serf-lan-bind=127.0.20.11", "-datacenter=DC7",
    )  # fmt: skip
    options = loaded.options
    assert (options.server, options.data_dir, options.bind_addr, options.node_name) == (True, str(tmp_path), "127.0.20.9", "one")
    assert (options.client_addr, options.bootstrap_expect) == (("127.0.20.9", "127.0.20.10"), 3)
    assert (options.retry_join, options.retry_interval, options.retry_max) == (("a", "b"), 5.0, 9)
    assert (options.ports.http, options.ports.serf_wan) == (18500, -1)
    assert (options.node_meta, options.domain, options.recursors) == ({"a": "b", "c": "d:e"}, "example.", ("8.8.8.8",))
    assert (options.log_json, options.disable_host_node_id, options.raft_trailing_logs) == (False, False, 5)
    assert (options.rejoin_after_leave, options.start_join_wan, options.check_output_max_size) == (True, ("w",), 10)
    assert (options.http_config.allow_write_http_from, options.serf_lan) == (("127.0.0.0/8",), "127.0.20.11")
    assert options.datacenter == "dc7"


def test_config_files_and_directories_are_read_in_order(started: StartRecorder, tmp_path: Path) -> None:
    one, directory, two = tmp_path / "one.hcl", tmp_path / "folder", tmp_path / "two.txt"
    directory.mkdir()
    for path, text in ((one, 'datacenter = "a"'), (directory / "x.hcl", 'datacenter = "b"'), (two, 'log_level = "warn"')):
        path.write_text(text)
    sources, loaded = start(
        started, "-dev", "-config-file", str(one), "-config-dir", str(directory), "-config-file", str(two), "-config-format=hcl"
    )
    assert (sources.paths, sources.format) == ((one, directory, two), "hcl")
    assert (loaded.options.datacenter, loaded.options.log_level) == ("b", "warn")
    _, loaded = start(started, "-dev", "-config-dir", str(directory), "-config-file", str(one))
    assert loaded.options.datacenter == "a"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((), "==> data_dir cannot be empty\n"),
        (("-dev", "extra", "more"), "==> Unexpected extra arguments: [extra more]\n"),
        (
            ("-config-file=/no/such.hcl",),
            "==> config: Open failed on /no/such.hcl. open /no/such.hcl: no such file or directory\n",
        ),
        (("-config-file=",), "==> -config-file is empty; expected a path\n"),
        (("-config-format=yaml",), "==> config: -config-format must be either 'hcl' or 'json'\n"),
        (("-dev", "-client=here"), "==> client_addr: invalid ip address: here (command line)\n"),
        (("-dev", "-http-port=70000"), "==> ports.http: invalid port: 70000 (command line)\n"),
        (("-dev", "-hcl=="), "==> failed to parse flags-0.hcl: unexpected '=' (flags-0.hcl:1:1)\n"),
        (
            ("-dev", "-hcl=server = true", "-hcl", "foo = 1"),
            "==> failed to parse flags-1.hcl: 1 error occurred:\n\t* invalid config key foo (flags-1.hcl:1:1)\n\n",
        ),
        (("-dev", "-segment=a"), "==> Network segments are not supported in this version of Consul (command line)\n"),
    ],
)
def test_agent_refuses_invalid_configuration(
    capsys: pytest.CaptureFixture[str], started: StartRecorder, arguments: Sequence[str], message: str
) -> None:
    assert read_error(capsys, *arguments) == message
    assert not started.calls


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("-bogus",), "flag provided but not defined: -bogus"),
        (("-join",), "flag needs an argument: -join"),
        (("-bootstrap=x",), 'invalid value "x" for flag -bootstrap: expected true or false'),
        (("-retry-interval=5",), 'invalid value "5" for flag -retry-interval: expected a duration such as 30s, 15m, 12h or 90d'),
        (("-http-port=abc",), 'invalid value "abc" for flag -http-port: expected a whole number'),
    ],
)
def test_agent_refuses_invalid_flags(capsys: pytest.CaptureFixture[str], arguments: Sequence[str], message: str) -> None:
    with pytest.raises(SystemExit) as caught:
        agent.AGENT(arguments)
    out, err = capsys.readouterr()
    assert (caught.value.code, out, err.splitlines()[0]) == (1, "", message)
    assert ("\nUsage:\n" in err) != message.startswith("invalid value")


def test_agent_help_lists_all_flags(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        agent.AGENT(["-h"])
    out, err = capsys.readouterr()
    assert (caught.value.code, err) == (0, "")
    assert "agent [options]" in out.splitlines()[0]
    for name in CONSUL_FLAGS:
        assert f"\n  -{name}" in out
