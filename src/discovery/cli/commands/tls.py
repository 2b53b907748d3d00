"""`tls`: CAs and certificates for agents."""

import itertools
from pathlib import Path
from typing import Final

from cryptography import x509

from discovery.cli.action import Action, Group, LazyCommand
from discovery.cli.certificates import (
    ROLES,
    USAGES,
    PrivateKey,
    create_alternative_names,
    create_ca,
    create_key,
    create_name,
    encode_certificates,
    load_ca,
    save_pair,
    sign_certificate,
)
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, is_json, print_result

_SERVER_WARNING: Final = """\
==> WARNING: a server certificate allows its owner to act as a server
    and to read the complete state of the cluster, including keys and
    ACL tokens. Copy it to server nodes only, and protect it like the
    key of the CA."""


def _save_certificate(args: Arguments, certificate: bytes, key: PrivateKey, stem: str) -> None:
    certificate_path, key_path = save_pair(certificate, key, stem)
    print_result(
        args, f"==> Saved {certificate_path}\n==> Saved {key_path}", {"Certificate": str(certificate_path), "Key": str(key_path)}
    )


def _create_ca(args: Arguments) -> None:
    domain = args.text("domain")
    constraints = args.texts("additional-name-constraint")
    if args.flag("name-constraint"):
        constraints = (*constraints, domain, "localhost")
    elif constraints:
        raise CommandError("-additional-name-constraint requires -name-constraint")
    uri = f"spiffe://{args.text('cluster-id')}.{domain}" if args.text("cluster-id") else ""
    if not uri.isascii():
        raise CommandError("-cluster-id and -domain must consist of ASCII characters")
    ca = create_ca(args.text("common-name"), args.number("days"), constraints, uri)
    _save_certificate(args, encode_certificates(ca.certificate), ca.key, f"{domain}-agent-ca")


def _create_certificate(args: Arguments) -> None:
    role = _get_role(args)
    if args.text("node") and role != "server":
        raise CommandError("-node requires -server")
    domain = args.text("domain")
    datacenter = args.text("dc")
    ca_path = args.text("ca").replace("#DOMAIN#", domain)
    key_path = args.text("key").replace("#DOMAIN#", domain)
    ca = load_ca(ca_path, key_path)
    # Like Consul, report an unusable key before any other output.
    _ = ca.key
    if not is_json(args):
        if role == "server":
            print(_SERVER_WARNING)
        print(f"==> Using {ca_path} and {key_path}")
    common_name = f"{role}.{datacenter}.{domain}"
    names = _create_alternative_names(args, role, common_name)
    key = create_key()
    subject = create_name(common_name)
    days = args.number("days")
    certificate = sign_certificate(ca, subject, names, USAGES[role], key.public_key(), days)
    _save_certificate(args, ca.encode_with_chain(certificate), key, _find_free_stem(f"{datacenter}-{role}-{domain}"))


def _get_role(args: Arguments) -> str:
    chosen = [role for role in ROLES if args.flag(role)]
    if len(chosen) != 1:
        raise CommandError("Please provide either -server, -client, or -cli")
    return chosen[0]


def _create_alternative_names(args: Arguments, role: str, common_name: str) -> list[x509.GeneralName]:
    hosts = [*args.texts("additional-dnsname")]
    if args.text("node"):
        hosts.append(f"{args.text('node')}.{common_name}")
    addresses = [*args.texts("additional-ipaddress"), *(("127.0.0.1",) if role != "cli" else ())]
    try:
        return create_alternative_names([*hosts, common_name, "localhost"], addresses)
    except ValueError as error:
        raise CommandError(f"-additional-ipaddress: {error}") from None


def _find_free_stem(stem: str) -> str:
    numbered = (f"{stem}-{number}" for number in itertools.count())
    return next(one for one in numbered if not Path(f"{one}.pem").exists() and not Path(f"{one}-key.pem").exists())


_CA: Final = Group(
    "tls ca",
    "Creates CAs",
    {
        "create": Action(
            "tls ca create [options]",
            "Creates a CA",
            _create_ca,
            (
                FORMAT,
                Flag("days", FlagType.INT, "Number of days that the certificate is valid.", default=1825),
                Flag("domain", help="DNS domain that the agents use.", default="consul"),
                Flag("cluster-id", help="Cluster ID to use in the certificate's SPIFFE ID."),
                Flag("common-name", help="Common name of the CA. Default: a name that includes its serial number."),
                Flag("name-constraint", FlagType.BOOL, "Restrict the CA to names in the domain and localhost."),
                Flag("additional-name-constraint", FlagType.LIST, "Additional domain for -name-constraint. May be repeated."),
            ),
            "It writes the certificate to <domain>-agent-ca.pem and the key to <domain>-agent-ca-key.pem.",
        )
    },
    examples=("tls ca create",),
)

_CERT: Final = Group(
    "tls cert",
    "Creates and renews certificates",
    {
        "create": Action(
            "tls cert create [options]",
            "Creates a certificate for an agent or for the CLI",
            _create_certificate,
            (
                FORMAT,
                Flag("server", FlagType.BOOL, "Create a server certificate."),
                Flag("client", FlagType.BOOL, "Create a client agent certificate."),
                Flag("cli", FlagType.BOOL, "Create a CLI certificate."),
                Flag("dc", help="Datacenter the agent runs in.", default="dc1"),
                Flag("domain", help="DNS domain that the agents use.", default="consul"),
                Flag("node", help="Node name. Adds the DNS name <node>.server.<datacenter>.<domain>. Requires -server."),
                Flag("days", FlagType.INT, "Number of days that the certificate is valid.", default=365),
                Flag("ca", help="CA certificate file.", default="#DOMAIN#-agent-ca.pem"),
                Flag("key", help="CA private key file.", default="#DOMAIN#-agent-ca-key.pem"),
                Flag("additional-dnsname", FlagType.LIST, "Additional DNS name. May be repeated."),
                Flag("additional-ipaddress", FlagType.LIST, "Additional IP address. May be repeated."),
            ),
            "It writes the certificate to <datacenter>-<role>-<domain>-<number>.pem and the key to ...-key.pem, using the "
            "first unused number.",
            examples=("-server", "-client"),
        ),
        "renew": LazyCommand("tls_renew:RENEW", "Renews certificates, keeping the same key and names"),
    },
    examples=("tls cert create -server", "tls cert create -client", "tls cert renew"),
)

TLS: Final = Group(
    "tls",
    "Creates CAs and certificates",
    {
        "ca": _CA,
        "cert": _CERT,
        "init": LazyCommand("tls_init:INIT", "Generates certificates and configuration files for a cluster"),
    },
    examples=("tls ca create", "tls cert create -server", "tls cert renew"),
)
