"""`migrate etcd`: the checks of the first step, and the result."""

import os
import shlex
import tempfile
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

from discovery.api_client.client import RequestError
from discovery.base.redaction import Redactor
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, program_name
from discovery.config.options import Options
from discovery.features.migration.takeover.configuration import create_server_sources, list_server_arguments, load_checked
from discovery.features.migration.takeover.old_servers import ServerControl
from discovery.features.migration.takeover.report import print_completion, print_detail, print_step
from discovery.features.migration.takeover.steps import Migration

from .client import Access, EtcdClient
from .copy import download_database
from .new_server import EtcdReplacement
from .plan import Plan, create_plan
from .settings import create_access, read_manifest
from .source import EtcdSource

_CHECK_TIMEOUT_SECONDS: Final = 20.0
"""Longer than in the later steps, which repeat their calls."""


def migrate(args: Arguments) -> None:
    """Run all steps. Raises `ConfigError` and the errors in `steps.FAILURES`."""
    print_step(1, "Check the configuration and etcd's data")
    agent_flags = list_server_arguments(args)
    if sum(map(bool, (agent_flags, args.positional, args.text("manifest")))) > 1:
        raise CommandError("configure the new server in one way: with flags of agent, with -manifest, or with etcd's flags")
    etcd_command = [] if agent_flags else ["etcd", *_read_etcd_flags(args)]
    _, loaded = load_checked(args.load_schema().features, create_server_sources(args._replace(positional=tuple(etcd_command))))
    options = loaded.options
    if not options.etcd.enabled or options.dev_mode:
        raise CommandError("the new server would not keep etcd's data: pass -etcd-config or set etcd.enabled, without -dev")
    plan, access = _find_cluster(options, create_access(args, options.etcd), args.number("temporary-port"))
    kind = "take over their addresses" if plan.replaced else "have addresses of their own"
    print_detail(f"etcd's members: {', '.join(sorted(each.name for each in plan.members))}. The new servers {kind}.")
    with closing(EtcdClient(access)) as etcd:
        if args.flag("dry-run"):
            _describe_data(etcd, options.data_dir)
            print_detail("This server is ready for the migration. Nothing was changed.")
            return
        with tempfile.TemporaryDirectory(prefix="discovery-") as directory:
            server = EtcdReplacement(plan, agent_flags or ["--", *etcd_command], Path(directory) / "http")
            control = ServerControl(EtcdSource.program, args.text("stop-command"), args.text("start-command"), server)
            Migration(EtcdSource(plan, etcd, server, control), server, is_confirmed=args.flag("yes")).run()
    command = shlex.join([program_name(), *(etcd_command or ["agent", *agent_flags])])
    print_completion(EtcdSource.program, server.name, server.pid, Redactor(loaded.secrets)(command))
    if port := plan.own_temporary_port:
        print_detail(f"- Add members only after these restarts. Until then, this server has the peer port {port}.")
    if plan.replaced is None:
        print_detail(f"- Point the clients to {','.join(options.etcd.advertise_client_urls)} and the other new servers.")


def _read_etcd_flags(args: Arguments) -> Sequence[str]:
    """Return etcd's flags, without the binary's name. The variables of a manifest become those of this process."""
    words: Sequence[str] = args.positional
    if path := args.text("manifest"):
        words, variables = read_manifest(path)
        os.environ.update(variables)
    return words[1:] if words and Path(words[0]).name == "etcd" else words


def _find_cluster(options: Options, access: Access, temporary_port: int) -> tuple[Plan, Access]:
    """Return the plan from the first endpoint that works, and the access to all voters."""
    errors = []
    with closing(EtcdClient(access, _CHECK_TIMEOUT_SECONDS)) as etcd:
        for _ in access.endpoints:
            try:
                plan = create_plan(options, etcd, temporary_port)
            except RequestError as error:
                errors.append(str(error))
                continue
            voters = (url for member in plan.members if not member.is_learner for url in member.client_urls)
            return plan, access._replace(endpoints=tuple(dict.fromkeys((*access.endpoints[len(errors) :], *voters))))
    raise CommandError(
        f"cannot read from etcd ({'; '.join(errors)}). -endpoints must name a member that is not a learner. With TLS, check "
        "-cacert, -cert and -key. With authentication, pass a -user that has the role root"
    )


def _describe_data(etcd: EtcdClient, data_dir: str) -> None:
    with download_database(etcd, data_dir) as database:
        store = database.read_store()
        versions = sum(1 for _ in database.read_versions())
    print_detail(
        f"Taken over: {versions} versions of keys up to revision {store.revision}, {len(store.leases)} leases, "
        f"{len(store.auth.users)} users, {len(store.auth.roles)} roles."
    )
