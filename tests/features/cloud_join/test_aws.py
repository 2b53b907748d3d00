"""`provider=aws` against a fake that verifies signatures, headers and paging."""

import asyncio
import json
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import test_utils

from discovery.base.errors import RequestFailed
from tests.framework.agents import Agent
from tests.framework.certificates import Ca
from tests.framework.waiting import until

from .fake_aws import REGION, ROLE, SECRET, SESSION_TOKEN, FakeAws, Instance
from .lookups import find_addresses

pytestmark = pytest.mark.processes("real clock")

ENTRY = {"provider": "aws", "tag_key": "role", "tag_value": "server"}
KEY = {"access_key_id": "AKIAENTRY", "secret_access_key": SECRET}


@pytest.fixture
async def aws() -> AsyncIterator[FakeAws]:
    fake = FakeAws()
    async with test_utils.TestServer(fake.app) as server:
        fake.url = f"http://127.0.0.1:{server.port}"
        yield fake


@pytest.fixture
def environment(aws: FakeAws, tmp_path: Path) -> dict[str, str]:
    (tmp_path / ".aws").mkdir()
    return {
        "HOME": str(tmp_path),
        "AWS_ENDPOINT_URL": aws.url,
        "AWS_ENDPOINT_URL_ECS": f"{aws.url}/ecs",
        "AWS_ENDPOINT_URL_STS": f"{aws.url}/sts",
        "AWS_EC2_METADATA_SERVICE_ENDPOINT": aws.url,
    }


@pytest.mark.parametrize("service", ["ec2", "ecs"])
async def test_lookup_finds_tagged_addresses_on_all_pages(aws: FakeAws, environment: dict[str, str], service: str) -> None:
    role = "a b&c=ü+"
    others = [Instance(f"10.0.1.{number}") for number in range(100)]
    aws.instances = [Instance("10.0.0.1", role), Instance("10.0.0.2", role, "stopped"), *others, Instance("10.0.0.3", role)]
    assert await find_addresses(ENTRY | {"tag_value": role, "service": service}, environment) == ["10.0.0.1", "10.0.0.3"]


async def test_throttled_request_is_repeated_by_itself(aws: FakeAws, environment: dict[str, str]) -> None:
    aws.throttled = {2, 6}
    assert await find_addresses(ENTRY | {"service": "ecs"}, environment) == ["10.0.0.1"]
    assert len(aws.used_keys) == 5 + len(aws.throttled)


async def test_address_type_selects_the_address(aws: FakeAws, environment: dict[str, str]) -> None:
    xml = (
        "<ipAddress>192.0.2.1</ipAddress><networkInterfaceSet><item><privateIpAddress>10.9.9.9</privateIpAddress>"
        "<ipv6AddressesSet><item><ipv6Address>2001:db8::1</ipv6Address></item></ipv6AddressesSet></item></networkInterfaceSet>"
    )
    aws.instances.append(Instance("10.0.0.2", more_xml=xml))
    assert await find_addresses(ENTRY, environment) == ["10.0.0.1", "10.0.0.2"]
    assert await find_addresses(ENTRY | {"addr_type": "public_v4"}, environment) == ["192.0.2.1"]
    assert await find_addresses(ENTRY | {"addr_type": "public_v6"}, environment) == ["2001:db8::1"]


async def test_credentials_have_the_order_of_the_sdks(aws: FakeAws, environment: dict[str, str], tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text("identity")
    (tmp_path / ".aws/credentials").write_text(f"[join]\naws_access_key_id = AKIAFILE\naws_secret_access_key={SECRET}\n")
    for variables in (
        {},
        {"AWS_CONTAINER_CREDENTIALS_FULL_URI": f"{aws.url}/container", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE": str(token)},
        {"AWS_PROFILE": "join"},
        {"AWS_WEB_IDENTITY_TOKEN_FILE": str(token), "AWS_ROLE_ARN": ROLE},
        {"AWS_ACCESS_KEY_ID": "ASIAVARIABLE", "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_SESSION_TOKEN": SESSION_TOKEN},
    ):
        environment.update(variables)
        await find_addresses(ENTRY, environment)
    await find_addresses(ENTRY | KEY, environment)
    assert aws.used_keys == ["ASIAINSTANCE", "ASIACONTAINER", "AKIAFILE", "ASIAWEB", "ASIAVARIABLE", "AKIAENTRY"]


async def test_profile_may_name_a_credential_process(aws: FakeAws, environment: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "key").write_text(json.dumps({"Version": 1, "AccessKeyId": "AKIAPROCESS", "SecretAccessKey": SECRET}))
    (tmp_path / ".aws/config").write_text(f"[default]\ncredential_process = cat {tmp_path / 'key'}\n")
    assert await find_addresses(ENTRY, environment) == ["10.0.0.1"]
    assert aws.used_keys == ["AKIAPROCESS"]


@pytest.mark.parametrize("setting", ["SSL_CERT_FILE", "AWS_CA_BUNDLE", "REQUESTS_CA_BUNDLE", "ca_bundle"])
async def test_ec2_and_sts_trust_configured_ca_or_system_ca(tmp_path: Path, setting: str) -> None:
    aws, ca, other = FakeAws(), Ca(tmp_path), Ca(tmp_path, "other")
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(*ca.issue("aws"))
    (tmp_path / "token").write_text("identity")
    server = test_utils.TestServer(aws.app)
    await server.start_server(ssl=tls)

    async def look_up(system_ca: str, chosen_ca: str) -> list[str]:
        (tmp_path / "config").write_text(f"[default]\n{setting} = {chosen_ca}\n")
        variables = {
            "AWS_CONFIG_FILE": str(tmp_path / "config"),
            "AWS_ENDPOINT_URL": str(server.make_url("/")),
            "AWS_ENDPOINT_URL_STS": str(server.make_url("/sts")),
            "AWS_WEB_IDENTITY_TOKEN_FILE": str(tmp_path / "token"),
            "AWS_ROLE_ARN": ROLE,
            "SSL_CERT_FILE": system_ca,
            "AWS_MAX_ATTEMPTS": "1",
        }
        return await find_addresses(ENTRY | {"region": REGION}, variables | {setting: chosen_ca})

    async with server:
        assert await look_up(other.file, ca.file) == ["10.0.0.1"]
        with pytest.raises(RequestFailed, match="certificate verify failed"):
            await look_up(ca.file, other.file)
    assert aws.used_keys == ["ASIAWEB"]


async def test_region_comes_from_task_metadata(aws: FakeAws, environment: dict[str, str]) -> None:
    environment |= {"ECS_CONTAINER_METADATA_URI_V4": aws.url, "AWS_EC2_METADATA_DISABLED": "true"}
    assert await find_addresses(ENTRY | KEY, environment) == ["10.0.0.1"]


async def test_metadata_falls_back_to_version_1_unless_disabled(aws: FakeAws, environment: dict[str, str]) -> None:
    aws.has_imds_v2 = False
    assert await find_addresses(ENTRY, environment) == ["10.0.0.1"]
    with pytest.raises(RequestFailed, match="IMDSv1 has been disabled"):
        await find_addresses(ENTRY, environment | {"AWS_EC2_METADATA_V1_DISABLED": "true"})


@pytest.mark.parametrize(
    ("parameters", "variables", "profile", "message"),
    [
        (KEY | {"secret_access_key": f"{SECRET}x"}, {}, "", "SignatureDoesNotMatch"),
        ({"region": "us-east-1"}, {}, "", "AuthFailure"),
        ({"endpoint": "http://127.0.0.1:1"}, {"AWS_MAX_ATTEMPTS": "1"}, "", "request to 127.0.0.1:1 failed"),
        ({"endpoint": "http://["}, {}, "", "invalid endpoint"),
        ({"region": REGION}, {"AWS_EC2_METADATA_DISABLED": "true"}, "", "no AWS credentials found"),
        ({}, {"AWS_CONTAINER_CREDENTIALS_FULL_URI": "http://192.0.2.1/"}, "", "require HTTPS"),
        ({}, {"AWS_WEB_IDENTITY_TOKEN_FILE": "/missing", "AWS_ROLE_ARN": ROLE}, "", "/missing"),
        ({}, {"AWS_PROFILE": "other"}, "", "Check AWS_PROFILE"),
        ({}, {}, SECRET, "credentials is invalid"),
        ({}, {}, "[default]\nrole_arn = x", "Partial credentials found in assume-role"),
        ({}, {}, f"[default]\ncredential_process = sh -c 'echo {SECRET} >&2; exit 1'", "custom-process"),
    ],
)
async def test_failure_has_a_reason_and_no_secret(
    environment: dict[str, str], tmp_path: Path, parameters: dict[str, str], variables: dict[str, str], profile: str, message: str
) -> None:
    (tmp_path / ".aws/credentials").write_text(profile)
    with pytest.raises(RequestFailed, match=message) as caught:
        await find_addresses(ENTRY | parameters, environment | variables)
    assert SECRET not in caught.value.text
    assert SESSION_TOKEN not in caught.value.text


async def test_agent_joins_both_pools_when_instance_appears(aws: FakeAws, tmp_path: Path) -> None:
    aws.instances = []
    entry = " ".join(f"{name}={value}" for name, value in (ENTRY | KEY | {"region": REGION, "endpoint": aws.url}).items())
    flags = [f"-retry-join={entry}", f"-retry-join-wan={entry}", "-retry-interval=1s", "-retry-interval-wan=1s"]
    first = Agent(tmp_path, "first", "-server").start()
    second = Agent(tmp_path, "second", "-server", "-retry-join=provider=k8s kubeconfig=/missing", *flags).start()
    try:
        await asyncio.to_thread(until, lambda: "No servers to join" in second.log(), "an attempt without addresses")
        aws.instances = [Instance(first.address)]
        await asyncio.to_thread(until, lambda: second.log().count("Join cluster completed") == 2, "both joins")
        assert len(second.http("GET", "/v1/agent/members")) == len(second.http("GET", "/v1/agent/members?wan=1")) == 2
        assert "Cannot discover address" in second.log()
        assert SECRET not in second.log() + str(second.http("GET", "/v1/agent/self"))
    finally:
        first.kill()
        second.kill()
