"""Replacement of tokens in the files that `init` has written.

A secret can be in many files, including those of other datacenters and those that the operator has added. So it is replaced as
text wherever it occurs. The new token is created before any file contains it. The old token is not deleted, because the hosts use
it until they get their new files.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from discovery.acl.identities import INITIAL_POLICIES
from discovery.api_client.client import Client
from discovery.api_client.replies import decode_reply
from discovery.cli.certificates import replace_file
from discovery.cli.commands.acl_setup import create_token
from discovery.cli.errors import CommandError
from discovery.cli.init.cluster_files import RECORD_FILE, read_setting
from discovery.cli.init.cluster_tokens import HostToken, create_host_token
from discovery.cli.init.generated_files import compute_checksum, read_checksums, record_checksums
from discovery.cli.values import read_file
from discovery.model.acl import AclToken
from discovery.tasks import runtime

_PATTERNS: Final = ("*/*.hcl", "*/*.json", "*/*.token")


class Replacement(NamedTuple):
    """Changed files, and the accessors of the old tokens that are still valid."""

    files: list[Path]
    old_accessors: list[str]


def replace_tokens(
    client: Client, names: Sequence[str], shared: Mapping[str, str], own: Mapping[str, HostToken | None]
) -> Replacement:
    """Replace the tokens in `names` with new ones, in the cluster and in the files.

    Each name is either a key of `shared`, which has the secrets of the shared tokens, or a key of `own`, which has the token of
    each agent's directory. The old tokens are not deleted. Raises `CommandError` and `RequestError`.
    """
    if unknown := [name for name in names if name not in shared and name not in own]:
        raise CommandError(f"-replace-token={unknown[0]} is unknown, expected {', '.join(shared)} or an agent's directory")
    tokens: dict[str, str | HostToken] = {shared[name]: name for name in names if name in shared}
    directories = [name for name in names if name not in shared]
    tokens |= {found.secret: found for directory in directories if (found := own[directory])}
    recovery = filter(None, (read_setting(Path(directory, "secrets.hcl"), "agent_recovery") for directory in directories))
    secrets = {secret: runtime.create_uuid() for secret in (*tokens, *recovery)}
    accessors = []
    for secret, token in tokens.items():
        response = client.with_token(secret).get("/v1/acl/token/self", accept=(200, 403))
        # After a leak, the operator may have deleted the old token first.
        if response.status == 200:
            accessors.append(decode_reply(response, AclToken).accessor_id)
            secrets[secret] = decode_reply(client.put(f"/v1/acl/token/{accessors[-1]}/clone", {}), AclToken).secret_id
        elif isinstance(token, HostToken):
            create_host_token(client, token._replace(secret=secrets[secret]))
        elif token in INITIAL_POLICIES:
            create_token(client, *INITIAL_POLICIES[token], SecretID=secrets[secret])
        else:
            raise CommandError(
                f"The cluster does not know the management token in {RECORD_FILE}. See docs/operations/rotate-credentials.md."
            )
    return Replacement(_rewrite_files(secrets), accessors)


def _rewrite_files(secrets: Mapping[str, str]) -> list[Path]:
    """Replace each key of `secrets` by its value, and return the changed files."""
    # The record comes first, so that `init -overwrite` can complete an interrupted run.
    paths = [Path(RECORD_FILE), *sorted(path for pattern in _PATTERNS for path in Path().glob(pattern))]
    changed = {}
    unedited = {}
    checksums = read_checksums()
    for path in paths:
        data = former = read_file(str(path), "Error reading the secrets")
        for old, new in secrets.items():
            data = data.replace(old.encode(), new.encode())
        if data != former:
            changed[path] = data
            if checksums.get(str(path)) == compute_checksum(former):
                unedited[path] = data
    record_checksums({}, changed)
    for path, data in changed.items():
        replace_file(path, data)
    record_checksums(unedited)
    return list(changed)
