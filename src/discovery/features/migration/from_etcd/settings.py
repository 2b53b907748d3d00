"""Flags of `migrate etcd` that describe the member, and how to reach etcd."""

import getpass
import os
from collections.abc import Sequence
from pathlib import Path

import msgspec
import yaml

from discovery.api_client.tls_context import create_client_context
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments
from discovery.cli.values import read_text
from discovery.config.options import Etcd
from discovery.features.etcd.settings.file import describe_error
from discovery.features.etcd.urls import parse_url

from .client import Access
from .plan import parse_tcp_urls


class _Variable(msgspec.Struct):
    name: str
    value: str


class _Container(msgspec.Struct):
    command: list[str] = []
    args: list[str] = []
    env: list[_Variable] = []


class _PodSpec(msgspec.Struct):
    containers: list[_Container]


class _Pod(msgspec.Struct):
    spec: _PodSpec


def read_manifest(path: str) -> tuple[Sequence[str], dict[str, str]]:
    """Return the command line and the variables of etcd in the manifest of a pod. Raises `CommandError`."""
    documents = yaml.load_all(read_text(path, "cannot read the pod"), yaml.CSafeLoader)
    try:
        containers = msgspec.convert(next(documents, None), _Pod).spec.containers
    except (yaml.YAMLError, msgspec.ValidationError) as error:
        raise CommandError(
            f"cannot read the pod in {path} ({describe_error(error)}). Pass etcd's flags after -- instead"
        ) from None
    for container in containers:
        if container.command and Path(container.command[0]).name == "etcd":
            return [*container.command, *container.args], {each.name: each.value for each in container.env}
    raise CommandError(f"no container in {path} has the command etcd. Pass etcd's flags after -- instead")


def create_access(args: Arguments, etcd: Etcd) -> Access:
    """Return what the flags say, or else the variables of `etcdctl`, or else the new server's settings. Raises `CommandError`."""

    def read(name: str) -> str:
        return args.text(name) or os.environ.get(f"ETCDCTL_{name.upper()}", "")

    ca = read("cacert") or etcd.trusted_ca_file
    certificate, key = (read("cert"), read("key")) if read("cert") else (etcd.cert_file, etcd.key_file)
    scheme = "https://" if ca or certificate else "http://"
    try:
        texts = (text if "://" in text else scheme + text for text in read("endpoints").split(",") if text)
        endpoints = tuple(map(parse_url, texts)) or parse_tcp_urls(etcd.advertise_client_urls)
    except ValueError as error:
        raise CommandError(f"-endpoints has an {error}") from None
    if not endpoints:
        raise CommandError("the member has no client URL with a port: pass one with -endpoints")
    try:
        tls = create_client_context(ca_file=ca, cert_file=certificate, key_file=key)
        tls.set_alpn_protocols(["h2"])
    except OSError as error:
        files = ", ".join(filter(None, (ca, certificate, key)))
        raise CommandError(f"cannot load {files} ({error.strerror}): check -cacert, -cert and -key") from None
    user, has_password, password = read("user").partition(":")
    if user and not has_password:
        password = os.environ.get("ETCDCTL_PASSWORD") or getpass.getpass(f"Password of {user}: ")
    return Access(endpoints, tls, user, password)
