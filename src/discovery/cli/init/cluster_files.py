"""What `init` and `tls init` share: a directory with a CA, and a directory with certificates for each host."""

import base64
import ipaddress
import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from discovery.cli.certificates import (
    BROWSER_FILE,
    CERTIFICATE_MODE,
    SECRET_MODE,
    USAGES,
    Ca,
    create_alternative_names,
    create_ca,
    create_key,
    create_name,
    encode_certificates,
    encode_for_browser,
    encode_key,
    load_ca,
    replace_file,
    sign_certificate,
    write_new_file,
)
from discovery.cli.errors import CommandError, UsageError
from discovery.cli.init.recommended_config import SITE_FILE, Cluster
from discovery.cli.values import read_file
from discovery.tasks import runtime

RECORD_FILE: Final = "cluster.json"
"""File in which `init` records the cluster's shared secrets."""
GOSSIP_KEY_FILE: Final = "gossip.key"
"""File in which `tls init` stores the gossip key."""
SHARED_CLIENT: Final = "client"
"""Name of the directory with the files for all client agents that have no directory of their own."""
_GOSSIP_KEY_BYTES: Final = 32
_DATACENTER: Final = re.compile(r"[a-z0-9_-]+")
_CA_DAYS: Final = 1825
_IGNORE_FILE: Final = Path(".gitignore")
_IGNORE_HEADING: Final = b"# Secrets of the discovery cluster. They need a backup outside git.\n"
_IGNORED: Final = b"""\
*cluster.json*
*secrets.hcl*
*-key.pem*
*.key
*.p12
*.token
*.snap
/replaced_*/
/retired_*/
# Your own configuration files, such as service definitions, may contain tokens. Add a line with "!" for each one that does not.
/*/*.hcl
/*/*.json
!/*/site.hcl
!/*/dashboard.json
"""
_SECRET_SETTING: Final = re.compile(rb"(?m)^(?![ \t]*(?:#|//)).*\b(?:\w*tokens?|encrypt)\s*[={]")

Files = dict[Path, bytes]


def check_names(servers: Sequence[str], clients: Sequence[str], datacenter: str) -> None:
    """Check the names of the hosts and of the datacenter.

    Raises `UsageError` if `servers` is empty, and `CommandError` for a repeated host or an invalid datacenter.
    """
    if not servers:
        raise UsageError("Missing HOST: list the IP addresses or DNS names of all servers")
    hosts = [*servers, *clients]
    for host in hosts:
        if hosts.count(host) > 1:
            raise CommandError(f"{host} is listed twice, expected each host once")
    if not _DATACENTER.fullmatch(datacenter):
        raise CommandError(f"-dc={datacenter} is not a valid datacenter name, use only [a-z0-9-_]")


def is_ip(host: str) -> bool:
    """Return whether a host is named by its IP address."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def list_hosts(role: str) -> list[str]:
    """Return the hosts that have files for the role `server` or `client` in the current directory."""
    return sorted(file.parent.name for file in Path().glob(f"*/{role}.hcl"))


def read_setting(path: Path, key: str) -> str:
    """Return the value of the first line `key = "value"` in a file that `init` has written.

    Return an empty text if the file or the key is missing.
    """
    text = read_file(str(path), "Error reading the settings").decode(errors="replace") if path.is_file() else ""
    found = re.search(rf'(?m)^\s*{key}\s*=\s*"(.*?)"', text)
    return found[1] if found else ""


def create_gossip_key() -> str:
    """Return a random gossip key in Base64."""
    return base64.b64encode(runtime.create_secret(_GOSSIP_KEY_BYTES)).decode()


def open_ca(domain: str, *, may_create: bool) -> tuple[Ca, Files]:
    """Return the CA in the current directory, and the files that the caller must still write.

    If there is no CA and `may_create` is set, create one. Only a new CA has files to write. Raises `CommandError`.
    """
    certificate = Path(f"{domain}-agent-ca.pem")
    key = Path(f"{domain}-agent-ca-key.pem")
    if not may_create or certificate.exists() or key.exists():
        return load_ca(str(certificate), str(key)), {}
    ca = create_ca("", _CA_DAYS)
    return ca, {key: encode_key(ca.key), certificate: encode_certificates(ca.certificate)}


def list_certificate_names(cluster: Cluster, directory: str, role: str) -> list[str]:
    """Return the names and addresses for a directory's certificate, the common name first. Raises `CommandError`."""
    common_name = f"{role}.{cluster.datacenter}.{cluster.domain}"
    if role == "cli":
        return [common_name]
    is_own_name = role == "server" and f".{directory}".endswith(f".{common_name}")
    if not is_own_name and f".{directory}".endswith(f".{cluster.domain}") and "server" in directory.split("."):
        agent = "a client agent act as a server" if role == "client" else "it act as a server of another datacenter"
        raise CommandError(f"A certificate for {directory} would let {agent}. Use its address.")
    return [common_name, "localhost", "127.0.0.1", *([] if directory == SHARED_CLIENT + cluster.suffix else [directory])]


def create_tls_files(cluster: Cluster, ca: Ca, directory: str, role: str, days: int, *, for_browser: bool = False) -> Files:
    """Return the TLS files to write to a host's directory. Raises `CommandError`.

    The files are the root CA's certificate, and a new key with its certificate, as far as the directory does not have them.
    """
    key_path = Path(directory, "tls/agent-key.pem")
    certificate_path = Path(directory, "tls/agent.pem")
    trust_path = Path(directory, "tls/ca.pem")
    files = {} if trust_path.exists() else {trust_path: encode_certificates(*ca.roots)}
    if files and not ca.roots:
        raise CommandError(
            f"{ca.name} has no root CA, which the agents need to verify certificates. "
            "Append the chain of the intermediate CA to that file, including the self-signed root."
        )
    if key_path.exists() != certificate_path.exists():
        raise CommandError(f"{directory}/tls has only one of agent.pem and agent-key.pem. Delete it to get a new pair.")
    if key_path.exists():
        return files
    hosts = list_certificate_names(cluster, directory, role)
    names = create_alternative_names([host for host in hosts if not is_ip(host)], filter(is_ip, hosts))
    key = create_key()
    try:
        _ = ca.key
    except CommandError as error:
        raise CommandError(f"{error}\n{directory} needs a new certificate, so provide the CA key for this run.") from None
    certificate = sign_certificate(ca, create_name(hosts[0]), names, USAGES[role], key.public_key(), days)
    files |= {key_path: encode_key(key), certificate_path: ca.encode_with_chain(certificate)}
    if for_browser:
        files[Path(directory, BROWSER_FILE)] = encode_for_browser(certificate, key, ca)
    return files


def ignore_secrets(*, has_secret_settings: bool = False) -> None:
    """Add the files with secrets to `.gitignore`, and tell the operator. Raises `CommandError`.

    This happens only once, so that the operator can change the rules, for example to commit encrypted secrets.
    `has_secret_settings` is for `tls init`, which puts the gossip key in `server.hcl` and `client.hcl`.
    """
    exists = _IGNORE_FILE.exists()
    former = read_file(str(_IGNORE_FILE), "Error reading the ignored files") if exists else b""
    if _IGNORE_HEADING.strip() in former:
        return
    public = b"" if has_secret_settings else b"!/*/server.hcl\n!/*/client.hcl\n"
    rules = _IGNORE_HEADING + _IGNORED + public
    if exists:
        replace_file(_IGNORE_FILE, former + b"\n" + rules)
    else:
        write_new_files({_IGNORE_FILE: rules})
    settings = f"{RECORD_FILE}, secrets.hcl, tokens" if public else "server.hcl, client.hcl"
    print(
        f"Note: {_IGNORE_FILE} now makes git ignore {settings}, keys, snapshots, and configuration files that you add.\n"
        "      These files need a backup of their own. If git already tracks any, untrack them and rotate their secrets.",
        file=sys.stderr,
    )


def ignore_site_secrets() -> None:
    """Add each `site.hcl` that has a token or a key to `.gitignore`, unless that file names it. Raises `CommandError`."""
    rules = read_file(str(_IGNORE_FILE), "Error reading the ignored files")
    for path in sorted(Path().glob(f"*/{SITE_FILE}")):
        rule = os.fsencode(f"/{path}")
        if rule not in rules and _SECRET_SETTING.search(read_file(str(path), "Error reading the settings")):
            rules = rules.removesuffix(b"\n") + b"\n" + rule + b"\n"
            replace_file(_IGNORE_FILE, rules)
            print(
                f"Note: {path} has a secret, so {_IGNORE_FILE} now makes git ignore it. To share the file, move the secret to\n"
                "      tokens.hcl and remove that rule. If git already tracks the file, untrack it and rotate the secret.",
                file=sys.stderr,
            )


def write_new_files(files: Files) -> None:
    """Write files in their order. Other users may read only certificates. Raises `CommandError`, including when a file exists."""
    directories = sorted({directory for path in files for directory in path.parents[:-1]})
    if obstacles := [path for path in directories if os.path.lexists(path) and not path.is_dir()]:
        raise CommandError(f"{obstacles[0]} exists and is not a directory. Move or delete it.")
    for path, data in files.items():
        for directory in reversed(path.parents[:-1]):
            try:
                directory.mkdir(mode=0o700, exist_ok=True)
            except OSError as error:
                raise CommandError(f"{directory} cannot be created: {error.strerror}") from None
        is_certificate = path.suffix == ".pem" and not path.stem.endswith("-key")
        write_new_file(path, data, CERTIFICATE_MODE if is_certificate else SECRET_MODE)
