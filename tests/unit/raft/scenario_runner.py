"""Runner for text scenarios: commands to a few Raft servers, and the output of each block of commands.

A scenario consists of blocks, separated by blank lines. A block has one or more commands, the line `----`, and their output. `#`
starts a comment. Time, disks and the network only advance when a command says so.

    cluster s1 s2 s3 [learners=s4] [spares=s5] [option=value ...]   create servers; options as in raft.options
    load-log s1 1 1 2 [term=4]       restart a server with a durable log of these terms, and a later term if given
    expire s1                        the election timer expires
    forget-leader [s1 ...]           the last contact with a leader was long ago (default: for all servers)
    advance 0.1                      advance the time of all servers by these seconds
    ready s1 [no-write]              execute the pending actions; writes start, unless `no-write` is given
    sync s1                          the oldest write becomes durable, and the messages that waited for it are sent
    apply s1                         apply the committed entries
    deliver s1 s2 [n]                deliver the messages from s1 to s2: all, or the first n
    drop s1 s2 [n]                   drop them
    duplicate s1 s2                  deliver them, and keep copies in the network
    stabilize [quiet]                execute everything until no server has pending actions; `quiet` only shows the states
    propose s1 text | read s1 | transfer s1 s2 | change s1 ADD_VOTER s4 | unreachable s1 s2
    snapshot s1 [trailing]           take a snapshot of the applied state and compact the log
    send-snapshot s1 s2 | fail-snapshot s1 s2    a snapshot stream succeeds or fails
    install-snapshot s1              a received snapshot is restored
    crash s1 | restart s1
    state [s1 ...] | progress s1 | lease s1 | show-log s1
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from discovery.base.identifiers import Address, ServerId
from discovery.raft.configuration import ChangeKind, ConfigurationChange
from discovery.raft.core import Raft, Ready
from discovery.raft.errors import InvariantViolated, MalformedMessage, RaftError
from discovery.raft.messages import (
    AppendEntries,
    AppendReply,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    RequestVote,
    SnapshotMeta,
    TimeoutNow,
    VoteReply,
    decode_configuration,
)

from .rig import initial_snapshot, log_of, members, options

DIVIDER = "----"


def run_scenario(text: str) -> str:
    """Run the scenario and return its text with the current output."""
    runner = ScenarioRunner()
    return "\n\n".join(_run_block(runner, block) for block in text.strip("\n").split("\n\n")) + "\n"


def _run_block(runner: ScenarioRunner, block: str) -> str:
    lines = block.split("\n")
    commands = lines[: lines.index(DIVIDER)] if DIVIDER in lines else lines
    output: list[str] = []
    for line in commands:
        words = line.split("#")[0].split()
        if words:
            output += runner.run_command(words[0], words[1:])
    if not any(line and not line.startswith("#") for line in commands):
        return block
    return "\n".join([*commands, DIVIDER, *(output or ["ok"])])


@dataclass
class SimulatedServer:
    """Server with its disk. Durable data survives a crash."""

    name: str
    hard_state: HardState
    entries: list[Entry]
    snapshot: SnapshotMeta
    raft: Raft = field(init=False)
    writes: list[Ready] = field(default_factory=list)
    to_apply: list[Entry] = field(default_factory=list)
    installing: SnapshotMeta | None = None
    up: bool = True


class ScenarioRunner:
    """Simulated servers and network of one scenario. Each command is a method that returns its output lines."""

    def __init__(self) -> None:
        self.now = 0.0
        self.servers: dict[str, SimulatedServer] = {}
        self.queue: list[Message] = []
        self.streams: list[InstallSnapshot] = []
        self._options = options()
        self._commands: dict[str, Callable[[list[str]], list[str]]] = {
            "cluster": self._cluster,
            "load-log": self._load_log,
            "expire": self._expire,
            "forget-leader": self._forget_leader,
            "advance": self._advance,
            "ready": self._ready,
            "sync": self._sync,
            "apply": self._apply,
            "deliver": self._deliver,
            "drop": self._drop,
            "duplicate": self._duplicate,
            "stabilize": self._stabilize,
            "propose": self._propose,
            "read": self._read,
            "transfer": self._transfer,
            "change": self._change,
            "unreachable": self._unreachable,
            "snapshot": self._snapshot,
            "send-snapshot": self._send_snapshot,
            "fail-snapshot": self._fail_snapshot,
            "install-snapshot": self._install_snapshot,
            "crash": self._crash,
            "restart": self._restart,
            "state": self._state,
            "progress": self._progress,
            "lease": self._lease,
            "show-log": self._show_log,
        }

    def run_command(self, command: str, words: list[str]) -> list[str]:
        """Run a command. Errors of the Raft core are part of the output."""
        try:
            return self._commands[command](words)
        except (RaftError, InvariantViolated) as error:
            return [f"{type(error).__name__}: {error}"]

    def _raft(self, name: str) -> Raft:
        return self.servers[name].raft

    # --- Servers ---

    def _cluster(self, words: list[str]) -> list[str]:
        named = dict(word.split("=") for word in words if "=" in word)
        learners = [name for name in named.pop("learners", "").split(",") if name]
        spares = [name for name in named.pop("spares", "").split(",") if name]
        voters = [word for word in words if "=" not in word]
        self._options = options(**{name: float(value) if "." in value else int(value) for name, value in named.items()})
        for name in (*voters, *learners):
            self._add_server(name, members(voters, learners))
        for name in spares:
            self._add_server(name, Configuration())
        return []

    def _add_server(self, name: str, configuration: Configuration) -> None:
        self.servers[name] = SimulatedServer(name, HardState(), [], initial_snapshot(configuration))
        self._start(self.servers[name])
        self._raft(name)._timer.last_contact = -100.0

    def _start(self, server: SimulatedServer) -> None:
        server.up, server.writes, server.to_apply, server.installing = True, [], [], None
        server.raft = Raft(
            server_id=ServerId(server.name),
            options=self._options,
            hard_state=server.hard_state,
            snapshot=server.snapshot,
            entries=server.entries,
            rng=random.Random(server.name),
            now=self.now,
        )

    def _load_log(self, words: list[str]) -> list[str]:
        server, terms = self.servers[words[0]], [int(word) for word in words[1:] if "=" not in word]
        term = [int(word.removeprefix("term=")) for word in words if "=" in word]
        server.entries, server.hard_state = log_of(terms), HardState(max(terms + term))
        self._start(server)
        server.raft._timer.last_contact = -100.0
        return []

    def _crash(self, words: list[str]) -> list[str]:
        server = self.servers[words[0]]
        server.up = False
        lost = sum(len(write.entries) for write in server.writes)
        return [f"{server.name} loses {len(server.writes)} writes with {lost} entries"] if server.writes else []

    def _restart(self, words: list[str]) -> list[str]:
        self._start(self.servers[words[0]])
        return self._state(words)

    # --- Time ---

    def _expire(self, words: list[str]) -> list[str]:
        core = self._raft(words[0])
        core._timer.deadline = self.now
        core.tick(self.now)
        return self._state(words)

    def _forget_leader(self, words: list[str]) -> list[str]:
        for name in words or self.servers:
            self._raft(name)._timer.last_contact = -100.0
        return []

    def _advance(self, words: list[str]) -> list[str]:
        self.now += float(words[0])
        for server in self.servers.values():
            if server.up:
                server.raft.tick(self.now)
        return []

    # --- Pending actions ---

    def _ready(self, words: list[str]) -> list[str]:
        server = self.servers[words[0]]
        output = []
        while (ready := server.raft.ready(write="no-write" not in words)) is not None:
            output += self._process_ready(server, ready)
        return output or ["nothing"]

    def _process_ready(self, server: SimulatedServer, ready: Ready) -> list[str]:
        self.queue += ready.messages
        self.streams += ready.snapshots_to_send
        server.to_apply += ready.committed
        output = [f"sends {describe(message)}" for message in ready.messages]
        output += [f"sends {describe(header)}" for header in ready.snapshots_to_send]
        if ready.write_id is not None:
            server.writes.append(ready)
            output.append(f"writes {_format_hard_state(ready.hard_state)}{_format_entries(ready.entries)}".rstrip())
            output += [f"after the write sends {describe(message)}" for message in ready.messages_after_persist]
        output += [f"commits {_format_entries(ready.committed)}"] if ready.committed else []
        output += [f"confirms read {token} at {index}" for token, index in ready.reads]
        output += [f"fails read {token}" for token in ready.reads_failed]
        if ready.install_snapshot is not None:
            server.installing = ready.install_snapshot
            output.append(f"installs snapshot {ready.install_snapshot.index}@{ready.install_snapshot.term}")
        return output

    def _sync(self, words: list[str]) -> list[str]:
        server = self.servers[words[0]]
        if not server.writes:
            return ["nothing to write"]
        write = server.writes.pop(0)
        if write.entries:
            first = write.entries[0].index
            server.entries = [entry for entry in server.entries if entry.index < first] + list(write.entries)
        server.hard_state = write.hard_state or server.hard_state
        assert write.write_id is not None
        server.raft.persisted(write.write_id)
        self.queue += write.messages_after_persist
        return [f"sends {describe(message)}" for message in write.messages_after_persist] or ["write finished"]

    def _apply(self, words: list[str]) -> list[str]:
        server = self.servers[words[0]]
        entries, server.to_apply = server.to_apply, []
        if not entries:
            return ["nothing"]
        server.raft.applied(entries[-1].index)
        return [f"applies {_format_entries(entries)}"]

    # --- Network ---

    def _messages_between(self, words: list[str]) -> list[Message]:
        source, target = words[:2]
        found = [message for message in self.queue if (message.sender, message.target) == (source, target)]
        return found[: int(words[2])] if len(words) > 2 else found

    def _deliver(self, words: list[str]) -> list[str]:
        messages = self._messages_between(words)
        for message in messages:
            self.queue.remove(message)
        return [line for message in messages for line in self._receive(message)] or ["nothing"]

    def _duplicate(self, words: list[str]) -> list[str]:
        return [line for message in self._messages_between(words) for line in self._receive(message)] or ["nothing"]

    def _receive(self, message: Message) -> list[str]:
        server = self.servers.get(message.target)
        if server is None or not server.up:
            return [f"{message.target} is down: {describe(message)}"]
        try:
            server.raft.step(message, self.now)
        except MalformedMessage as error:
            return [f"{message.target} rejects {describe(message)}: {error}"]
        return [f"{message.target} receives {describe(message)}"]

    def _drop(self, words: list[str]) -> list[str]:
        messages = self._messages_between(words)
        for message in messages:
            self.queue.remove(message)
        return [f"dropped {describe(message)}" for message in messages] or ["nothing"]

    def _stabilize(self, words: list[str]) -> list[str]:
        output: list[str] = []
        for _ in range(1000):
            step = self._stabilize_once()
            if not step:
                break
            output += step
        return self._state([]) if "quiet" in words else output

    def _stabilize_once(self) -> list[str]:
        output: list[str] = []
        for server in self.servers.values():
            if not server.up:
                continue
            done = [] if (lines := self._ready([server.name])) == ["nothing"] else lines
            while server.writes:
                done += [line for line in self._sync([server.name]) if line != "write finished"]
            done += self._apply([server.name]) if server.to_apply else []
            done += self._install_snapshot([server.name]) if server.installing else []
            output += [f"{server.name} {line}" for line in done]
        queue, self.queue = self.queue, []
        for message in queue:
            output += self._receive(message)
        for header in list(self.streams):
            output += self._send_snapshot([header.sender, header.target])
        return output

    # --- Requests ---

    def _propose(self, words: list[str]) -> list[str]:
        index, term = self._raft(words[0]).propose(words[1].encode())
        return [f"{index}@{term}"]

    def _read(self, words: list[str]) -> list[str]:
        return [f"read {self._raft(words[0]).read_index(self.now)}"]

    def _transfer(self, words: list[str]) -> list[str]:
        self._raft(words[0]).transfer_leadership(ServerId(words[1]) if len(words) > 1 else None, self.now)
        return []

    def _change(self, words: list[str]) -> list[str]:
        wanted = ConfigurationChange(
            ChangeKind[words[1]], ServerId(words[2]), Address(words[3] if len(words) > 3 else f"{words[2]}:1")
        )
        index, term = self._raft(words[0]).propose_configuration(wanted)
        return [f"{index}@{term}"]

    def _unreachable(self, words: list[str]) -> list[str]:
        self._raft(words[0]).report_unreachable(ServerId(words[1]))
        return self._progress(words[:1])

    # --- Snapshots ---

    def _snapshot(self, words: list[str]) -> list[str]:
        server = self.servers[words[0]]
        server.snapshot = server.raft.describe_snapshot(server.raft.applied_index)
        up_to = server.raft.compact(server.snapshot, int(words[1]) if len(words) > 1 else 0)
        server.entries = [entry for entry in server.entries if entry.index > up_to]
        return [f"snapshot {server.snapshot.index}@{server.snapshot.term}, log starts after {up_to}"]

    def _take_header(self, words: Sequence[str]) -> InstallSnapshot:
        header = next(header for header in self.streams if (header.sender, header.target) == tuple(words[:2]))
        self.streams.remove(header)
        return header

    def _send_snapshot(self, words: list[str]) -> list[str]:
        header = self._take_header(words)
        target = self.servers[header.target]
        if header.meta.index > target.raft.applied_index:
            target.snapshot = header.meta
        output = self._receive(header)
        self._raft(header.sender).report_snapshot(header.target, True)
        return output

    def _fail_snapshot(self, words: list[str]) -> list[str]:
        header = self._take_header(words)
        self._raft(header.sender).report_snapshot(header.target, False)
        return [f"snapshot transfer to {header.target} failed"]

    def _install_snapshot(self, words: list[str]) -> list[str]:
        server = self.servers[words[0]]
        meta, server.installing = server.installing, None
        assert meta is not None
        server.entries, server.to_apply = [], []
        server.raft.snapshot_installed(meta)
        return [f"restored snapshot {meta.index}"]

    # --- State ---

    def _state(self, words: list[str]) -> list[str]:
        output = []
        for name in words or self.servers:
            server = self.servers[name]
            core = server.raft
            leader = f", leader {core.leader_id}" if core.leader_id else ""
            vote = f", vote {core.vote}" if core.vote else ""
            output.append(
                f"{name} {core.role} of term {core.term}{vote}{leader}, "
                f"log {core.first_index - 1}..{core.last_index}@{core.last_term}, commit {core.commit_index}"
                if server.up
                else f"{name} is down"
            )
        return output

    def _progress(self, words: list[str]) -> list[str]:
        progress = self._raft(words[0]).progress
        return [f"{peer} {follower!r}{' paused' if follower.is_paused() else ''}" for peer, follower in progress.items()]

    def _lease(self, words: list[str]) -> list[str]:
        return [f"{words[0]} has {'a' if self._raft(words[0]).has_valid_lease(self.now) else 'no'} valid lease"]

    def _show_log(self, words: list[str]) -> list[str]:
        core = self._raft(words[0])
        entries = [core._log.entry(index) for index in range(core.first_index, core.last_index + 1)]
        voters = ",".join(sorted(core.configuration.voters()))
        return [f"{_format_entries(entries) or 'empty'}; voters {voters} since {core.configuration_index}"]


def describe(message: Message) -> str:
    """Return a one-line description of a message."""
    header = f"{message.sender}->{message.target} term {message.term}"
    match message:
        case AppendEntries():
            text = f"append after {message.prev_index}@{message.prev_term} commit {message.commit} "
            text += _format_entries(message.entries)
        case AppendReply(success=True):
            text = f"acknowledges up to {message.index}"
        case AppendReply():
            text = f"refuses append after {message.index}, hint {message.hint_index}@{message.hint_term}"
        case Heartbeat():
            text = f"heartbeat {message.sequence} commit {message.commit}"
        case HeartbeatReply():
            text = f"heartbeat reply {message.sequence}"
        case RequestVote():
            kind = "pre-vote" if message.pre_vote else "vote"
            text = f"{kind} request with log {message.last_index}@{message.last_term}{' (transfer)' if message.transfer else ''}"
        case VoteReply():
            text = f"{'pre-vote' if message.pre_vote else 'vote'} {'granted' if message.granted else 'refused'}"
        case InstallSnapshot():
            text = f"snapshot {message.meta.index}@{message.meta.term}"
        case TimeoutNow():
            text = "timeout now"
        case _:
            text = type(message).__name__
    return f"{header}: {text}".rstrip()


def _format_hard_state(state: HardState | None) -> str:
    return "" if state is None else f"term {state.term} vote {state.vote or 'none'} "


def _format_entries(entries: Sequence[Entry]) -> str:
    return " ".join(_format_entry(entry) for entry in entries)


def _format_entry(entry: Entry) -> str:
    position = f"{entry.index}@{entry.term}"
    if entry.kind is EntryKind.NOOP:
        return f"{position}(noop)"
    if entry.kind is EntryKind.CONFIGURATION:
        configuration = decode_configuration(entry.data)
        names = [server.id if server.voter else f"({server.id})" for server in configuration.servers]
        return f"{position}({' '.join(names)})"
    return f"{position}({entry.data.decode()})"
