"""Addresses of the running EC2 instances or ECS tasks that have a tag (`provider=aws`).

Source: API references of EC2 (DescribeInstances) and ECS (ListClusters, ListTasks, DescribeTasks).
"""

import ssl
from collections.abc import AsyncIterator, Mapping
from datetime import UTC, datetime
from typing import Final
from urllib.parse import urlencode

import msgspec

from .aws_environment import FORM_HEADERS, find_credentials, find_endpoint, find_region, load_ca_bundle
from .aws_signature import Signer
from .requests import decode_json, decode_xml, fetch, parse_url

_ADDRESS_PATHS: Final = {
    "private_v4": "privateIpAddress",
    "public_v4": "ipAddress",
    "public_v6": "networkInterfaceSet/item/ipv6AddressesSet/item/ipv6Address",
}
"""Paths inside the XML element of an instance, by `addr_type`."""


class _Client(msgspec.Struct, frozen=True):
    url: str
    signer: Signer
    tls: ssl.SSLContext | None

    async def post(self, headers: Mapping[str, str], body: bytes) -> bytes:
        return await fetch(
            "POST", self.url, self.signer.sign("POST", self.url, headers, body, datetime.now(UTC)), body, tls=self.tls
        )


async def find_addresses(parameters: Mapping[str, str], environment: Mapping[str, str]) -> list[str]:
    """Return the IP addresses. Raises `LookupFailed`, and `OSError` for an unreadable file."""
    service = parameters.get("service", "ec2")
    region = parameters.get("region") or await find_region(environment)
    endpoint = parameters.get("endpoint") or find_endpoint(service, region, environment)
    url = parse_url(endpoint if "://" in endpoint else f"https://{endpoint}").geturl()
    signer = Signer(await find_credentials(parameters, region, environment), region, service)
    client = _Client(url, signer, await load_ca_bundle(environment))
    return await (_find_tasks if service == "ecs" else _find_instances)(client, parameters)


# --- EC2 ------------------------------------------------------------------------------------------------------------


async def _find_instances(client: _Client, parameters: Mapping[str, str]) -> list[str]:
    form = {
        "Action": "DescribeInstances",
        "Version": "2016-11-15",
        "MaxResults": "500",
        "Filter.1.Name": f"tag:{parameters['tag_key']}",
        "Filter.1.Value.1": parameters.get("tag_value", ""),
        "Filter.2.Name": "instance-state-name",
        "Filter.2.Value.1": "running",
    }
    path = "reservationSet/item/instancesSet/item/" + _ADDRESS_PATHS[parameters.get("addr_type", "private_v4")]
    addresses: list[str] = []
    while True:
        page = await decode_xml(await client.post(FORM_HEADERS, urlencode(form).encode()), "EC2")
        addresses += [element.text for element in page.iterfind(path) if element.text]
        form["NextToken"] = page.findtext("nextToken", "")
        if not form["NextToken"]:
            return addresses


# --- ECS ------------------------------------------------------------------------------------------------------------


class _Tag(msgspec.Struct):
    key: str = ""
    value: str = ""


class _Detail(msgspec.Struct):
    name: str = ""
    value: str = ""


class _Attachment(msgspec.Struct):
    details: list[_Detail] = []


class _Task(msgspec.Struct, rename="camel"):
    desired_status: str = ""
    tags: list[_Tag] = []
    attachments: list[_Attachment] = []

    def list_addresses(self) -> list[str]:
        return [detail.value for item in self.attachments for detail in item.details if detail.name == "privateIPv4Address"]


class _EcsResponse(msgspec.Struct, rename="camel"):
    """Fields of the responses to all three actions."""

    cluster_arns: list[str] = []
    task_arns: list[str] = []
    tasks: list[_Task] = []
    next_token: str | None = None


async def _find_tasks(client: _Client, parameters: Mapping[str, str]) -> list[str]:
    if "ecs_cluster" in parameters:
        clusters = [parameters["ecs_cluster"]]
    else:
        clusters = [arn async for page in _list_pages(client, "ListClusters", {}) for arn in page.cluster_arns]
    tag = _Tag(parameters["tag_key"], parameters.get("tag_value", ""))
    addresses: list[str] = []
    for cluster in clusters:
        for task in await _describe_tasks(client, cluster, parameters.get("ecs_family")):
            if tag in task.tags and task.desired_status == "RUNNING":
                addresses += task.list_addresses()
    return addresses


async def _describe_tasks(client: _Client, cluster: str, family: str | None) -> list[_Task]:
    query = {"cluster": cluster, "desiredStatus": "RUNNING"} | ({"family": family} if family else {})
    tasks: list[_Task] = []
    # A page has at most 100 tasks, and DescribeTasks accepts 1 to 100.
    async for page in _list_pages(client, "ListTasks", query):
        if page.task_arns:
            tasks += (
                await _call_ecs(client, "DescribeTasks", {"cluster": cluster, "tasks": page.task_arns, "include": ["TAGS"]})
            ).tasks
    return tasks


async def _list_pages(client: _Client, action: str, request: Mapping[str, object]) -> AsyncIterator[_EcsResponse]:
    while True:
        page = await _call_ecs(client, action, request)
        yield page
        if not page.next_token:
            return
        request = {**request, "nextToken": page.next_token}


async def _call_ecs(client: _Client, action: str, request: Mapping[str, object]) -> _EcsResponse:
    headers = {"Content-Type": "application/x-amz-json-1.1", "X-Amz-Target": f"AmazonEC2ContainerServiceV20141113.{action}"}
    return decode_json(await client.post(headers, msgspec.json.encode(request)), _EcsResponse, "ECS")
