"""`tls cert renew`: new certificates with the same key, names and usages.

The key stays, so that it never has to leave its host, and an agent always finds a certificate that fits it.
"""

import datetime
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from cryptography import x509

from discovery.cli.action import Action
from discovery.cli.certificates import (
    BROWSER_FILE,
    Ca,
    chains_to,
    encode_for_browser,
    load_ca,
    load_key,
    replace_file,
    sign_certificate,
)
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType, program_name
from discovery.cli.output import FORMAT, print_result
from discovery.cli.values import read_file
from discovery.model.certificate_roles import is_ca
from discovery.syntax.pem import load_certificate, load_certificates
from discovery.tasks import runtime

_PEM_SUFFIXES: Final = (".pem", ".crt", ".cer", ".cert")
_BUNDLE_SUFFIXES: Final = (".p12", ".pfx")


def _renew(args: Arguments) -> None:
    ca = load_ca(args.text("ca"), args.text("key"))
    paths, others = (args.positional, {}) if args.positional else _find_certificates(ca)
    if not paths:
        raise CommandError("No certificate found. Pass the files, or run the command in the directory of `discovery init`.")
    certificates = {path: _read_certificate(path) for path in paths}
    ca.trust_paths += [Path(path).with_name("ca.pem") for path in paths if Path(path).name == "agent.pem"]
    limit = args.number("expires-within")
    latest = runtime.now() + datetime.timedelta(days=limit)
    due = {path: one for path, one in certificates.items() if not limit or _find_end([one, *_read_all(Path(path))]) <= latest}
    foreign = [path for path, former in due.items() if not ca.has_issued(former) and not _has_switched_to(ca, Path(path))]
    if foreign and not args.positional:
        raise CommandError(
            f"{foreign[0]} is from {due[foreign[0]].issuer.rfc4514_string()}, not from the CA in {ca.name}. "
            "No files were changed. Renew it with the CA that issued it. To switch to this CA instead, name the files: "
            f"{program_name()} tls cert renew {'*/tls/agent.pem' if foreign[1:] else foreign[0]}"
        )
    renewed = {path: _sign_again(former, ca, args.number("days")) for path, former in due.items()}
    files = {Path(path): ca.encode_with_chain(certificate) for path, certificate in renewed.items()}
    for path, certificate in list(renewed.items()):
        if bundle := _find_browser_file(Path(path)):
            files[bundle] = encode_for_browser(certificate, load_key(str(Path(path).with_name("agent-key.pem"))), ca)
            renewed[str(bundle)] = certificate
    for file, data in files.items():
        replace_file(file, data)
    ends = {path: _find_end([one, *ca.intermediates]) for path, one in renewed.items()}
    rows = [{"Certificate": path, "ValidUntil": f"{end:%Y-%m-%d}"} for path, end in ends.items()]
    lines = [f"==> Renewed {row['Certificate']}, valid until {row['ValidUntil']}" for row in rows]
    if lines:
        lines.append("==> Copy each certificate to its host. A running agent uses it within a few seconds.")
        lines += [f"==> Import {file} into your browser again." for file in files if file.name == BROWSER_FILE]
    else:
        lines.append(f"==> No certificate expires within {limit} days")
    for path, reason in others.items():
        print(f"==> Not renewed: {path} {reason}", file=sys.stderr)
    print_result(args, "\n".join(lines), rows)


def _has_switched_to(ca: Ca, certificate: Path) -> bool:
    """Return whether the `ca.pem` next to a certificate trusts `ca`, and no longer trusts that certificate."""
    path = certificate.with_name("ca.pem")
    trusted = read_file(str(path), "Error reading the trusted CAs") if path.is_file() else b""
    return ca.is_trusted_by(trusted) and not chains_to(_read_all(certificate), trusted)


def _find_end(chain: Sequence[x509.Certificate]) -> datetime.datetime:
    """Return when a certificate stops working, which is early if one of its intermediates expires first."""
    return min(one.not_valid_after_utc for one in chain)


def _find_certificates(ca: Ca) -> tuple[Sequence[str], dict[str, str]]:
    """Return the certificate files to renew below the current directory, and the reason for each file that is skipped.

    The hosts' own certificates are never skipped, because the cluster fails if they expire. Any other certificate is renewed only
    if this CA issued it. Otherwise the renewal could give the certificate's owner access to the cluster.
    """
    hosts = set(Path().glob("*/tls/agent.pem"))
    paths = []
    others = {}
    for path in sorted(path for path in Path().rglob("*") if path.suffix in (*_PEM_SUFFIXES, *_BUNDLE_SUFFIXES)):
        found = _read_all(path)
        if path in hosts:
            paths.append(str(path))
        elif path.suffix in _BUNDLE_SUFFIXES:
            if path not in map(_find_browser_file, hosts):
                others[str(path)] = "is a PKCS #12 file. Create it again from the renewed certificate."
        elif all(map(is_ca, found)):
            continue
        elif _has_other_content(path):
            others[str(path)] = "contains more than a certificate. Create it again from the renewed certificate."
        elif ca.has_issued(found[0]):
            paths.append(str(path))
        else:
            others[str(path)] = "is from another CA. To replace it and give it access to the cluster, pass it as FILE."
    return paths, others


def _find_browser_file(certificate: Path) -> Path | None:
    """Return the file in which `init` has put the same certificate for a browser, if there is one."""
    bundle = certificate.parent.parent / BROWSER_FILE
    return bundle if certificate.match("tls/agent.pem") and bundle.is_file() else None


def _read_all(path: Path) -> list[x509.Certificate]:
    """Return the certificates in a PEM file. Other files, such as keys, have none."""
    try:
        return load_certificates(read_file(str(path), "Error reading the certificate")) if path.is_file() else []
    except ValueError:
        return []


def _has_other_content(path: Path) -> bool:
    """Return whether a file contains more than one certificate and its chain, such as a key that a renewal would delete."""
    return path.read_bytes().count(b"-----BEGIN") > 1 + sum(map(is_ca, _read_all(path)[1:]))


def _read_certificate(path: str) -> x509.Certificate:
    data = read_file(path, "Error reading the certificate")
    try:
        certificate = load_certificate(data)
    except ValueError:
        raise CommandError(f"{path} is not a PEM certificate") from None
    if is_ca(certificate):
        raise CommandError(f"{path} is a CA. docs/operations/rotate-credentials.md explains how to replace it.")
    if _has_other_content(Path(path)):
        raise CommandError(f"{path} contains more than a certificate and its chain. Put the certificate in a file of its own.")
    return certificate


def _sign_again(former: x509.Certificate, ca: Ca, days: int) -> x509.Certificate:
    extensions = {type(extension.value): extension.value for extension in former.extensions}
    names = extensions.get(x509.SubjectAlternativeName)
    usages = extensions.get(x509.ExtendedKeyUsage)
    return sign_certificate(
        ca,
        former.subject,
        list(names) if isinstance(names, x509.SubjectAlternativeName) else [],
        list(usages) if isinstance(usages, x509.ExtendedKeyUsage) else [],
        former.public_key(),
        days,
    )


RENEW: Final = Action(
    "tls cert renew [options] [FILE...]",
    "Renews certificates, keeping the same key and names",
    _renew,
    (
        FORMAT,
        Flag("days", FlagType.INT, "Number of days that the certificate is valid.", default=365),
        Flag("expires-within", FlagType.UINT, "Renew only certificates that expire within this many days. 0 renews all of them."),
        Flag("ca", help="CA certificate file. An intermediate CA must be followed by its chain.", default="consul-agent-ca.pem"),
        Flag("key", help="CA private key file.", default="consul-agent-ca-key.pem"),
    ),
    "Without FILE, it renews all of the cluster's certificates in this directory and its subdirectories, and lists any it "
    "skips. It replaces a certificate from another CA only if you pass it as FILE, or if its ca.pem trusts the new CA instead. "
    "It writes nothing that the agents in this directory would reject. Agents pick up renewed certificates without a restart.",
)
