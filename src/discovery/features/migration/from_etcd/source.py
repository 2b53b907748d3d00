"""etcd's part of each step of a migration.

The alarm CORRUPT ends etcd's writes. It is an entry of etcd's log, so every member rejects all later changes of keys and leases,
including expiries, whichever member leads and even after a restart. Reads, watches and keep-alives continue until the stop.

So do changes of users, roles and members. The coordinator looks for them while etcd responds. After the stop, each run reads the
rest of its member's write-ahead log, because a change may have reached any majority.
"""

import threading
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Final

from discovery.api_client.client import RequestError
from discovery.cli.errors import CommandError
from discovery.features.etcd.files.directory import EtcdDirectory
from discovery.features.etcd.state.operations import CORRUPT
from discovery.features.migration.takeover.decision import Decision, DecisionChannel
from discovery.features.migration.takeover.old_servers import OldServer, ServerControl
from discovery.features.migration.takeover.polling import TIMEOUT_SECONDS, is_closed, wait_until
from discovery.features.migration.takeover.report import print_detail, print_step
from discovery.wire.protobuf import InvalidMessage

from .client import EtcdClient
from .copy import Copy
from .new_server import EtcdReplacement
from .plan import Plan, read_members

_CHECK_SECONDS: Final = 0.1
_SHORT_COPY_SECONDS: Final = 0.5
_MAX_ROUNDS: Final = 20
_NO_LOG: Final = "no log"
"""Report of a run that does not have the files of a member."""


class EtcdSource:
    """Implementation of `steps.Source`."""

    program = "etcd"
    repair_advice = 'delete the file "migration-incomplete" next to it, and restart the new servers'

    def __init__(self, plan: Plan, etcd: EtcdClient, server: EtcdReplacement, control: ServerControl) -> None:
        self.size = plan.size
        self._plan = plan
        self._etcd = etcd
        self._server = server
        self._control = control
        self._members = [member.as_old_server() for member in plan.members]
        self._own_members = [plan.replaced.as_old_server()] if plan.replaced else []
        self._stops_locally = bool(plan.replaced) and _is_local(control.stop_command)
        """Whether each run stops its own member. Otherwise the coordinator has all stopped."""
        self._starts_locally = self._stops_locally or (bool(plan.replaced) and _is_local(control.start_command))
        self._has_run_stop_command = False
        self._may_have_alarm = False
        self._violation: CommandError | None = None
        self._checked_index = 0
        """Index of etcd's log up to which the copy is known to have all changes."""

    def start_server(self) -> None:
        self._server.start()

    def admit_servers(self) -> None:
        self._server.adopt_members()

    def find_coordinator(self, peers: Sequence[str]) -> tuple[str, bool]:
        return peers[0], peers[0] == self._plan.raft_address

    def copy(self) -> float:
        self._copy = Copy(self._plan, self._etcd, self._server)
        self._copy.copy_snapshot()
        seconds = self._catch_up()
        size = self._server.read_size()
        quota = self._plan.options.etcd.quota_backend_bytes
        if 0 < quota <= size:
            raise CommandError(f"the copy counts {size} bytes, but quota-backend-bytes is {quota}: raise it, or compact etcd")
        return seconds

    def _catch_up(self) -> float:
        """Copy changes until few remain, and return the seconds of the last round."""
        for _ in range(_MAX_ROUNDS):
            started = time.monotonic()
            self._copy.copy_changes()
            if (seconds := time.monotonic() - started) < _SHORT_COPY_SECONDS:
                break
        return seconds

    def stop(self, channel: DecisionChannel) -> None:
        copy = self._copy
        etcd = self._etcd
        copy.update_users()
        copy.retry(lambda: copy.leases.read_all(etcd))
        self._catch_up()
        channel.require_all_servers()
        print_step(4, "End etcd's writes and copy the last changes")
        print_detail('etcd gets the alarm CORRUPT. To continue with etcd if this command is killed, run "etcdctl alarm disarm".')
        self._may_have_alarm = True
        copy.retry(lambda: etcd.refuse_writes(self._plan.members[0].id, is_active=True))
        copy.copy_changes()
        copy.changes.close()
        copy.retry(lambda: self._check_final_state(etcd))
        channel.require_all_servers()
        print_step(5, "Stop etcd and switch the clients")
        self._stop_members(channel)
        self._check_logs(channel)
        copy.start_leases()
        if copy.leases:
            print_detail(
                "Each lease keeps the remaining time that was last read. etcd does not store renewals, so one from its last "
                "moments may be missing."
            )

    def _check_final_state(self, etcd: EtcdClient) -> None:
        """Read what the alarm does not prevent. Raises `CommandError` if the copy is missing a change, and `RequestError`."""
        copy = self._copy
        index = etcd.read_applied_index()
        if CORRUPT not in {alarm.alarm for alarm in etcd.list_alarms()} or etcd.read_revision() != copy.revision:
            raise CommandError("another client has cleared etcd's alarm: stop it, and run the command again")
        copy.leases.update(etcd)
        if etcd.read_auth_state() != copy.auth_state:
            raise CommandError("etcd's users or roles have changed after the final copy: run the command again")
        if read_members(etcd.list_members()) != self._plan.members:
            raise CommandError("etcd's members have changed: run the command again when they are stable")
        self._checked_index = max(self._checked_index, index)

    def _check_logs(self, channel: DecisionChannel) -> None:
        """Raise `CommandError` if the log of a stopped member has a change that came after the last check."""
        reports = channel.collect_reports(str(self._checked_index), self._read_own_log)
        if problems := [f"{name}: {text}" for name, text in sorted(reports.items()) if text not in ("", _NO_LOG)]:
            raise CommandError(
                f"the copy may be missing a change that etcd made just before its stop ({'; '.join(problems)}): "
                "run the command again"
            )
        if unread := sorted(name for name, text in reports.items() if text):
            print_detail(
                f"WARNING: etcd's write-ahead log is not in the data directory of {', '.join(unread)}. A change of users, roles, "
                "passwords or authentication just before etcd's stop may be LOST. If there was one, repeat it."
            )

    def _read_own_log(self, index: str) -> str:
        """Return what this run's member has stored after a log index: a description of changes, an empty text, or `_NO_LOG`."""
        options = self._plan.options
        try:
            changes = EtcdDirectory(options.data_dir, options.etcd.wal_dir).list_late_changes(int(index))
        except (InvalidMessage, OSError) as error:
            return f"its write-ahead log cannot be read: {error}"
        return _NO_LOG if changes is None or self._plan.replaced is None else ", ".join(changes)

    def _stop_members(self, channel: DecisionChannel) -> None:
        """Stop all at once, because many clients know only one member."""
        has_stopped = threading.Event()
        threading.Thread(target=self._keep_checking, args=(channel, has_stopped), daemon=True).start()
        try:
            if self._stops_locally:
                channel.publish(Decision.STOP)
            self._request_stop(self._own_members if self._stops_locally else self._members)
            self._control.wait_for_stop(self._members, self._raise_violation)
        finally:
            has_stopped.set()
        self._raise_violation()

    def _raise_violation(self) -> None:
        if self._violation:
            raise self._violation

    def _request_stop(self, members: Sequence[OldServer]) -> None:
        self._has_run_stop_command = bool(self._control.stop_command)
        self._control.request_stop(members, "Clients cannot write until then. After that, Ctrl-C no longer undoes the migration.")

    def _keep_checking(self, channel: DecisionChannel, has_stopped: threading.Event) -> None:
        """Check for as long as etcd responds. This has its own thread, because calls hang when the quorum is lost."""
        with closing(EtcdClient(self._etcd.access)) as etcd:
            try:
                while not has_stopped.wait(_CHECK_SECONDS):
                    channel.require_all_servers()
                    with suppress(RequestError):
                        self._check_final_state(etcd)
            except CommandError as error:
                self._violation = error

    def follow(self, channel: DecisionChannel) -> Decision:
        decision = channel.receive()
        if decision is Decision.STOP:
            if not self._stops_locally:
                print_detail("The coordinator has a -stop-command for its own member only. NOW STOP etcd on this machine.")
            else:
                self._request_stop(self._own_members)
            decision = channel.receive(after=Decision.STOP)
        if decision is Decision.REPORT:
            channel.report(self._read_own_log)
            decision = channel.receive(after=Decision.REPORT)
        return decision

    def undo(self, *, is_coordinator: bool) -> None:
        if is_coordinator or self._starts_locally:
            members = self._own_members if self._starts_locally else self._members
            # A stop command may take effect only later.
            self._control.start([each for each in members if self._has_run_stop_command or is_closed(each.address)])
        if self._may_have_alarm:
            print_detail(f"Clearing etcd's alarm. If most members do not run, START them: this waits {TIMEOUT_SECONDS:g} s.")
            try:
                wait_until(self._clear_alarm, "a quorum of etcd")
            except CommandError as error:
                print_detail(f'etcd still rejects writes ({error}). NOW RUN "etcdctl alarm disarm" when it has a quorum.')

    def _clear_alarm(self) -> bool:
        self._etcd.refuse_writes(self._plan.members[0].id, is_active=False)
        return True

    def switch(self, channel: DecisionChannel, *, is_coordinator: bool) -> None:
        if is_coordinator:
            channel.publish(Decision.SWITCH)
        self._server.serve_clients()
        channel.confirm()


def _is_local(command: str) -> bool:
    """Return whether a shell command can act only on the member of its own machine."""
    return bool(command) and "{name}" not in command and "{host}" not in command
