"""Addresses of the running EC2 instances or ECS tasks that have a tag (`provider=aws`).

Source: API references of EC2 (DescribeInstances) and ECS (ListClusters, ListTasks, DescribeTasks); AWS SDKs and Tools
Reference Guide (retry behavior).
"""

import os
import re
import ssl
from collections.abc import Iterator, Mapping
from typing import Any, Final
from urllib.parse import urlsplit

from botocore import exceptions
from botocore.config import Config
from botocore.loaders import Loader
from botocore.session import Session
from botocore.utils import ContainerMetadataFetcher, IMDSRegionProvider

from discovery.base.errors import RequestFailed
from discovery.tasks import ThreadPool

_ADDRESS_PATHS: Final = {
    "private_v4": "PrivateIpAddress",
    "public_v4": "PublicIpAddress",
    "public_v6": "NetworkInterfaces[].Ipv6Addresses[].Ipv6Address",
}
"""JMESPath expressions inside an instance, by `addr_type`."""
_ATTEMPTS: Final = 5
_THREADS: Final = ThreadPool("aws", 4)
_MODELS: Final = Loader()
"""Shared by all lookups, because no other thread runs while the description of EC2 is parsed."""


async def find_addresses(parameters: Mapping[str, str]) -> list[str]:
    """Return the IP addresses. Raises `RequestFailed`, and `OSError` for an unreadable file."""
    find = _find_tasks if parameters.get("service") == "ecs" else _find_instances
    try:
        return await _THREADS.run(lambda: list(find(_create_client(parameters), parameters)))
    except exceptions.ClientError as error:
        # After the first line, AWS quotes the headers of the request.
        reason = str(error).partition("\n")[0][:400]
    except exceptions.NoCredentialsError:
        reason = (
            "no AWS credentials found. Attach an IAM role to the instance (containers need a metadata hop limit of 2), "
            "or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )
    except exceptions.ProfileNotFound as error:
        reason = f"{error}. Check AWS_PROFILE"
    except exceptions.ConfigParseError as error:
        reason = f"{error.kwargs['path']} is invalid, expected [profile] headings and name = value lines"
    except exceptions.CredentialRetrievalError as error:
        # The text contains the output of the source.
        reason = f"the source of AWS credentials failed ({error.kwargs['provider']}). Try it with the AWS CLI to see why"
    except exceptions.EndpointConnectionError as error:
        reason = f"request to {urlsplit(error.kwargs['endpoint_url']).netloc} failed: {error.kwargs.get('error')}"
    except exceptions.BotoCoreError as error:
        reason = str(error)
    except ValueError as error:
        if not str(error).startswith("Unsupported host"):
            raise
        reason = "container credentials from another host require HTTPS. Check AWS_CONTAINER_CREDENTIALS_FULL_URI"
    raise RequestFailed(reason)


def _create_client(parameters: Mapping[str, str]) -> Any:
    session = Session()
    session.register_component("data_loader", _MODELS)
    session.set_config_variable("metadata_service_timeout", 5)
    if session.get_config_variable("ca_bundle") is None and "REQUESTS_CA_BUNDLE" not in os.environ:
        # By default, botocore trusts only its bundled CAs. The session's setting also applies to its STS clients.
        session.set_config_variable("ca_bundle", ssl.get_default_verify_paths().cafile)
    # This mode repeats a throttled request with backoff. If the whole lookup began again, a long one would never end.
    retries: dict[str, Any] = {"mode": "standard", "total_max_attempts": session.get_config_variable("max_attempts") or _ATTEMPTS}
    session.set_default_client_config(Config(connect_timeout=5, read_timeout=20, retries=retries))
    if "access_key_id" in parameters and "secret_access_key" in parameters:
        session.set_credentials(parameters["access_key_id"], parameters["secret_access_key"], parameters.get("session_token"))
    if endpoint := parameters.get("endpoint"):
        endpoint = endpoint if "://" in endpoint else f"https://{endpoint}"
        if not re.fullmatch(r"https?://([\w.-]+|\[[\w:.]+\])(:\d+)?(/.*)?", endpoint):
            raise RequestFailed("invalid endpoint, expected https://host[:port] or http://host[:port]")
    region = parameters.get("region") or os.environ.get("AWS_REGION") or session.get_config_variable("region")
    return session.create_client(parameters.get("service", "ec2"), region or _fetch_region(session), endpoint_url=endpoint)


def _fetch_region(session: Session) -> str:
    """Return the region of the ECS task or of the EC2 instance."""
    if url := os.environ.get("ECS_CONTAINER_METADATA_URI_V4"):
        return str(ContainerMetadataFetcher().retrieve_full_uri(f"{url}/task")["TaskARN"].split(":")[3])
    # In a Local Zone, botocore returns more than the region: us-west-2-lax-1.
    if region := re.match(r"\D+\d+", IMDSRegionProvider(session).provide() or ""):
        return region[0]
    raise RequestFailed("cannot find the AWS region. Add region=... to the entry")


def _find_instances(ec2: Any, parameters: Mapping[str, str]) -> Iterator[str]:
    wanted = {f"tag:{parameters['tag_key']}": parameters.get("tag_value", ""), "instance-state-name": "running"}
    filters = [{"Name": name, "Values": [value]} for name, value in wanted.items()]
    pages = ec2.get_paginator("describe_instances").paginate(Filters=filters, MaxResults=500)
    return filter(None, pages.search(f"Reservations[].Instances[].{_ADDRESS_PATHS[parameters.get('addr_type', 'private_v4')]}"))


def _find_tasks(ecs: Any, parameters: Mapping[str, str]) -> Iterator[str]:
    only = parameters.get("ecs_cluster")
    family = {"family": parameters["ecs_family"]} if "ecs_family" in parameters else {}
    tag = (parameters["tag_key"], parameters.get("tag_value", ""))
    for cluster in [only] if only else ecs.get_paginator("list_clusters").paginate().search("clusterArns"):
        # A page has at most 100 tasks, and DescribeTasks accepts 1 to 100.
        for page in ecs.get_paginator("list_tasks").paginate(cluster=cluster, desiredStatus="RUNNING", **family):
            arns = page.get("taskArns")
            for task in ecs.describe_tasks(cluster=cluster, tasks=arns, include=["TAGS"])["tasks"] if arns else ():
                tags = [(each.get("key"), each.get("value", "")) for each in task.get("tags", ())]
                if tag in tags and task.get("desiredStatus") == "RUNNING":
                    details = (detail for item in task.get("attachments", ()) for detail in item.get("details", ()))
                    yield from (detail["value"] for detail in details if detail["name"] == "privateIPv4Address")
