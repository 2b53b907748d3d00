"""Region, endpoints and credentials for AWS, from the sources that its SDKs use. All functions raise `LookupFailed`.

Source: AWS SDKs and Tools Reference Guide (standardized credential providers, service-specific endpoints).
"""

import asyncio
import configparser
import logging
import re
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Final
from urllib.parse import urlencode

import msgspec

from discovery.telemetry import fields

from .aws_signature import Credentials
from .requests import LookupFailed, decode_json, decode_xml, fetch, parse_url

_log = logging.getLogger(__name__)

FORM_HEADERS: Final = {"Content-Type": "application/x-www-form-urlencoded; charset=utf-8"}
_METADATA_TIMEOUT_SECONDS: Final = 5.0
_CONTAINER_HOST: Final = re.compile(r"localhost|127(\.\d+){3}|::1|169\.254\.170\.23?|fd00:ec2::23")
"""Hosts that may serve the credentials of a container without TLS."""
_UNSUPPORTED_PROFILE_KEYS: Final = ("role_arn", "credential_process", "sso_session", "sso_start_url")


class _InstanceIdentity(msgspec.Struct):
    region: str


class _Task(msgspec.Struct):
    arn: str = msgspec.field(name="TaskARN")


def find_endpoint(service: str, region: str, environment: Mapping[str, str]) -> str:
    """Return the URL of a service such as `ec2`."""
    if configured := environment.get(f"AWS_ENDPOINT_URL_{service.upper()}") or environment.get("AWS_ENDPOINT_URL"):
        return configured
    if region.startswith("cn-"):
        return f"https://{service}.{region}.amazonaws.com.cn"
    return f"https://{service}.{region}.{'api.aws' if _is_true(environment, 'AWS_USE_DUALSTACK_ENDPOINT') else 'amazonaws.com'}"


async def load_ca_bundle(environment: Mapping[str, str]) -> ssl.SSLContext | None:
    """Return a context that trusts `AWS_CA_BUNDLE`, or None for the authorities of the system."""
    path = environment.get("AWS_CA_BUNDLE")
    return await asyncio.to_thread(ssl.create_default_context, cafile=path) if path else None


async def find_region(environment: Mapping[str, str]) -> str:
    """Return the region of the environment variables, of the ECS task or of the EC2 instance."""
    if region := environment.get("AWS_REGION") or environment.get("AWS_DEFAULT_REGION"):
        return region
    try:
        if url := environment.get("ECS_CONTAINER_METADATA_URI_V4"):
            task = decode_json(await _fetch_metadata("GET", f"{url}/task", {}), _Task, "the task metadata")
            if arn := re.match(r"arn:[^:]+:ecs:([^:]+):", task.arn):
                return arn[1]
        url, headers = await _open_instance_metadata(environment)
        document = await _fetch_metadata("GET", f"{url}/dynamic/instance-identity/document", headers)
        return decode_json(document, _InstanceIdentity, "the instance metadata").region
    except LookupFailed as error:
        raise LookupFailed(f"cannot find the AWS region: {error.text}. Add region=... to the entry") from None


async def find_credentials(parameters: Mapping[str, str], region: str, environment: Mapping[str, str]) -> Credentials:
    """Return the credentials of the first source that is configured. If that source fails, no other identity is tried."""
    return (
        _read_keys(parameters, "access_key_id", "secret_access_key", "session_token")
        or _read_keys(environment, "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")
        or await _fetch_for_web_identity(region, environment)
        or await asyncio.to_thread(_read_profile, environment)
        or await _fetch_for_container(environment)
        or await _fetch_for_instance(environment)
    )


def _read_keys(values: Mapping[str, str], id_name: str, secret_name: str, token_name: str) -> Credentials | None:
    if not values.get(id_name) or not values.get(secret_name):
        return None
    return Credentials(values[id_name], values[secret_name], values.get(token_name, ""))


def _read_profile(environment: Mapping[str, str]) -> Credentials | None:
    name = environment.get("AWS_PROFILE") or "default"
    folder = Path(environment.get("HOME", "/"), ".aws")
    section = name if name == "default" else f"profile {name}"
    profile = _read_section(Path(environment.get("AWS_CONFIG_FILE") or folder / "config"), section)
    profile |= _read_section(Path(environment.get("AWS_SHARED_CREDENTIALS_FILE") or folder / "credentials"), name)
    if not profile and name != "default":
        raise LookupFailed(f'AWS profile "{name}" is not in a readable credentials file. Check AWS_PROFILE')
    for key in _UNSUPPORTED_PROFILE_KEYS:
        if key in profile:
            raise LookupFailed(f'{key} in AWS profile "{name}" is not supported. Use an access key or the role of the instance')
    return _read_keys(profile, "aws_access_key_id", "aws_secret_access_key", "aws_session_token")


def _read_section(path: Path, name: str) -> dict[str, str]:
    """Return a section of an INI file. It is empty if the file or the section is missing."""
    parser = configparser.RawConfigParser(strict=False, inline_comment_prefixes=("#", ";"))
    try:
        parser.read(path, encoding="utf-8")
    except configparser.Error:
        # The parser's message quotes the line, which may contain a secret.
        raise LookupFailed(f"{path} is invalid, expected [profile] headings and name = value lines") from None
    return dict(parser[name]) if name in parser else {}


async def _fetch_for_web_identity(region: str, environment: Mapping[str, str]) -> Credentials | None:
    token_file = environment.get("AWS_WEB_IDENTITY_TOKEN_FILE")
    if not token_file:
        return None
    if not environment.get("AWS_ROLE_ARN"):
        raise LookupFailed("AWS_WEB_IDENTITY_TOKEN_FILE is set without AWS_ROLE_ARN. Set both")
    form = {
        "Action": "AssumeRoleWithWebIdentity",
        "Version": "2011-06-15",
        "RoleArn": environment["AWS_ROLE_ARN"],
        "RoleSessionName": environment.get("AWS_ROLE_SESSION_NAME") or "discovery",
        "WebIdentityToken": await _read_token(token_file),
    }
    url, tls = find_endpoint("sts", region, environment), await load_ca_bundle(environment)
    root = await decode_xml(await fetch("POST", url, FORM_HEADERS, urlencode(form).encode(), tls=tls), "STS")
    values = {element.tag: (element.text or "").strip() for element in root.iterfind("*/Credentials/*")}
    credentials = _read_keys(values, "AccessKeyId", "SecretAccessKey", "SessionToken")
    if credentials is None:
        raise LookupFailed("unexpected response from STS: the access key is missing")
    return credentials


async def _fetch_for_container(environment: Mapping[str, str]) -> Credentials | None:
    """Return the credentials of an ECS task, or of a pod with EKS Pod Identity."""
    path = environment.get("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
    url = f"http://169.254.170.2{path}" if path else environment.get("AWS_CONTAINER_CREDENTIALS_FULL_URI")
    if not url:
        return None
    parts = parse_url(url)
    if parts.scheme != "https" and not _CONTAINER_HOST.fullmatch(parts.hostname or ""):
        raise LookupFailed(f"container credentials from {parts.hostname} require HTTPS. Check AWS_CONTAINER_CREDENTIALS_FULL_URI")
    token_file = environment.get("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")
    token = await _read_token(token_file) if token_file else environment.get("AWS_CONTAINER_AUTHORIZATION_TOKEN")
    content = await _fetch_metadata("GET", url, {"Authorization": token} if token else {})
    return decode_json(content, Credentials, "the container's credentials endpoint")


async def _fetch_for_instance(environment: Mapping[str, str]) -> Credentials:
    try:
        url, headers = await _open_instance_metadata(environment)
        roles_url = f"{url}/meta-data/iam/security-credentials/"
        role = (await _fetch_metadata("GET", roles_url, headers)).decode().partition("\n")[0]
        return decode_json(await _fetch_metadata("GET", roles_url + role, headers), Credentials, "the instance metadata")
    except LookupFailed as error:
        raise LookupFailed(
            f"no AWS credentials found: {error.text}. Attach an IAM role to the instance (containers need a metadata hop limit "
            "of 2), or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        ) from None


async def _open_instance_metadata(environment: Mapping[str, str]) -> tuple[str, dict[str, str]]:
    """Return the URL of the instance metadata service (IMDS), and the headers of a session with it."""
    if _is_true(environment, "AWS_EC2_METADATA_DISABLED"):
        raise LookupFailed("AWS_EC2_METADATA_DISABLED is set")
    is_ipv6 = environment.get("AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE", "").lower() == "ipv6"
    default = "http://[fd00:ec2::254]" if is_ipv6 else "http://169.254.169.254"
    url = (environment.get("AWS_EC2_METADATA_SERVICE_ENDPOINT") or default).rstrip("/") + "/latest"
    try:
        token = await _fetch_metadata("PUT", f"{url}/api/token", {"X-aws-ec2-metadata-token-ttl-seconds": "300"})
    except LookupFailed as error:
        if _is_true(environment, "AWS_EC2_METADATA_V1_DISABLED"):
            raise
        # With the default hop limit, the token does not reach a container.
        _log.debug("IMDSv2 is not available, trying IMDSv1", extra=fields(error=error.text))
        return url, {}
    return url, {"X-aws-ec2-metadata-token": token.decode()}


async def _fetch_metadata(method: str, url: str, headers: Mapping[str, str]) -> bytes:
    return await fetch(method, url, headers, timeout_seconds=_METADATA_TIMEOUT_SECONDS)


async def _read_token(path: str) -> str:
    return (await asyncio.to_thread(Path(path).read_text)).strip()


def _is_true(environment: Mapping[str, str], name: str) -> bool:
    return environment.get(name, "").lower() == "true"
