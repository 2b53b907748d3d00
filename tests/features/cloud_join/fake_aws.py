"""Fake of EC2, ECS, STS and the metadata services. It verifies the received bytes without the agent's signing code.

Source: the API references of these services. Pages are shorter than requested and may be empty, as the real ones may be.
"""

import hashlib
import hmac
import json
import re
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple
from urllib.parse import parse_qsl

from aiohttp import web

REGION = "eu-west-1"
SECRET = "secret/of+the/key"
SESSION_TOKEN = "session/token=="
"""Required for keys that begin with ASIA, and rejected for all others."""
ROLE = "arn:aws:iam::123456789012:role/join"
_EXPIRATION = "2100-01-01T00:00:00Z"
_AUTHORIZATION = re.compile(r"AWS4-HMAC-SHA256 Credential=(\w+)/(\S+), ?SignedHeaders=(\S+), ?Signature=([0-9a-f]{64})")


class Instance(NamedTuple):
    address: str
    role: str = "server"
    state: str = "running"
    more_xml: str = ""


def require(condition: object, code: str) -> None:
    if not condition:
        error = f"<Code>{code}</Code><Message>Refused.\nx-amz-security-token:{SESSION_TOKEN}</Message>"
        raise web.HTTPBadRequest(text=f"<Response><Errors><Error>{error}</Error></Errors></Response>")


async def read_form(request: web.Request, action: str, version: str) -> dict[str, str]:
    require(request.content_type == "application/x-www-form-urlencoded", "MissingAction")
    form = dict(parse_qsl(await request.text(), keep_blank_values=True))
    require((form.pop("Action"), form.pop("Version")) == (action, version), "InvalidAction")
    return form


class FakeAws:
    def __init__(self) -> None:
        self.url = ""
        self.instances = [Instance("10.0.0.1")]
        self.used_keys: list[str] = []
        self.has_imds_v2 = True
        self.throttled: set[int] = set()
        """Numbers of the requests that ECS throttles, from 1."""
        self._pages: dict[str, tuple[int, dict[str, Any]]] = {}
        self.app = web.Application()
        self.app.router.add_post("/", self._ec2)
        self.app.router.add_post("/ecs", self._ecs)
        self.app.router.add_post("/sts", self._sts)
        self.app.router.add_put("/latest/api/token", self._metadata_token)
        self.app.router.add_get("/latest/{path:.*}", self._metadata)
        self.app.router.add_get("/container", self._container)
        self.app.router.add_get("/task", self._task)

    async def _verify(self, request: web.Request, service: str) -> None:
        found = _AUTHORIZATION.fullmatch(request.headers["Authorization"])
        assert found
        key_id, scope, names, signature = found.groups()
        stamp, signed = request.headers["X-Amz-Date"], sorted(names.split(";"))
        require(abs(datetime.now(UTC) - datetime.strptime(stamp, "%Y%m%dT%H%M%S%z")) < timedelta(minutes=5), "RequestExpired")
        require(scope == f"{stamp[:8]}/{REGION}/{service}/aws4_request", "AuthFailure")
        needed = {name.lower() for name in request.headers if re.match("(?i)host|content-type|x-amz-", name)}
        require(needed <= set(signed), "IncompleteSignature")
        require(
            request.headers.get("X-Amz-Security-Token") == (SESSION_TOKEN if key_id.startswith("ASIA") else None), "AuthFailure"
        )
        lines = [request.method, request.path, request.query_string, *(f"{name}:{request.headers[name]}" for name in signed)]
        canonical = "\n".join([*lines, "", ";".join(signed), hashlib.sha256(await request.read()).hexdigest()])
        text = f"AWS4-HMAC-SHA256\n{stamp}\n{scope}\n{hashlib.sha256(canonical.encode()).hexdigest()}"
        digest = b"AWS4" + SECRET.encode()
        for message in (stamp[:8], REGION, service, "aws4_request", text):
            digest = hmac.new(digest, message.encode(), hashlib.sha256).digest()
        require(digest.hex() == signature, "SignatureDoesNotMatch")
        self.used_keys.append(key_id)

    def _take_page(self, items: list[Any], size: int, query: dict[str, Any], token_name: str) -> tuple[list[Any], str | None]:
        """Return a page and the token of the next one, which is valid only for the same query."""
        token = query.pop(token_name, None)
        start, first_query = (0, query) if token is None else self._pages[token]
        require(query == first_query, "InvalidPaginationToken")
        token = f"a+b/{len(self._pages)}=="
        self._pages[token] = start + size, query
        return items[start : start + size], token if start + size < len(items) else None

    async def _ec2(self, request: web.Request) -> web.Response:
        await self._verify(request, "ec2")
        form = await read_form(request, "DescribeInstances", "2016-11-15")
        require(all(re.fullmatch(r"MaxResults|NextToken|Filter\.\d\.(Name|Value\.1)", name) for name in form), "UnknownParameter")
        require(5 <= int(form.get("MaxResults", 5)) <= 1000, "InvalidParameterValue")
        filters = {(value, form[name.replace("Name", "Value.1")]) for name, value in form.items() if name.endswith(".Name")}
        page, token = self._take_page(self.instances, 2, form, "NextToken")
        items = "".join(
            f"<item><instancesSet><item><privateIpAddress>{one.address}</privateIpAddress>{one.more_xml}</item></instancesSet></item>"
            for one in page
            if filters <= {("tag:role", one.role), ("instance-state-name", one.state)}
        )
        body = f"<reservationSet>{items}</reservationSet>" + (f"<nextToken>{token}</nextToken>" if token else "")
        namespace = "http://ec2.amazonaws.com/doc/2016-11-15/"
        return web.Response(text=f'<DescribeInstancesResponse xmlns="{namespace}">{body}</DescribeInstancesResponse>')

    async def _ecs(self, request: web.Request) -> web.Response:
        await self._verify(request, "ecs")
        if len(self.used_keys) in self.throttled:
            return web.json_response({"__type": "ThrottlingException", "message": "Rate exceeded"}, status=400)
        version, action = request.headers["X-Amz-Target"].split(".")
        require(
            (version, request.content_type) == ("AmazonEC2ContainerServiceV20141113", "application/x-amz-json-1.1"), "Unknown"
        )
        query = json.loads(await request.read())
        if action == "ListClusters":
            page, token = self._take_page(["empty", "main"], 1, query, "nextToken")
            return web.json_response({"clusterArns": page, "nextToken": token})
        tasks = {f"task/{one.address}": one for one in self.instances if query["cluster"] == "main"}
        if action == "ListTasks":
            page, token = self._take_page(list(tasks), 100, query, "nextToken")
            return web.json_response({"taskArns": page, "nextToken": token})
        require(action == "DescribeTasks" and 1 <= len(query["tasks"]) <= 100, "InvalidParameterException")
        described = [
            {
                "desiredStatus": tasks[arn].state.upper(),
                "tags": [{"key": "role", "value": tasks[arn].role}] if query.get("include") == ["TAGS"] else [],
                "attachments": [
                    {"details": [{"name": "subnetId", "value": "s"}, {"name": "privateIPv4Address", "value": tasks[arn].address}]}
                ],
            }
            for arn in query["tasks"]
        ]
        return web.json_response({"tasks": described, "failures": []})

    async def _sts(self, request: web.Request) -> web.Response:
        action = "AssumeRoleWithWebIdentity"
        form = await read_form(request, action, "2011-06-15")
        require(re.fullmatch(r"[\w+=,.@-]{2,64}", form.pop("RoleSessionName")), "ValidationError")
        require(form == {"RoleArn": ROLE, "WebIdentityToken": "identity"}, "InvalidIdentityToken")
        return web.Response(
            text=f'<{action}Response xmlns="https://sts.amazonaws.com/doc/2011-06-15/"><{action}Result><Credentials>'
            f"<AccessKeyId>ASIAWEB</AccessKeyId><SecretAccessKey>{SECRET}</SecretAccessKey>"
            f"<SessionToken>{SESSION_TOKEN}</SessionToken><Expiration>{_EXPIRATION}</Expiration>"
            f"</Credentials></{action}Result></{action}Response>"
        )

    async def _metadata_token(self, request: web.Request) -> web.Response:
        require(1 <= int(request.headers["X-aws-ec2-metadata-token-ttl-seconds"]) <= 21600, "InvalidTtl")
        return web.Response(text="imds-session") if self.has_imds_v2 else web.Response(status=403)

    async def _metadata(self, request: web.Request) -> web.Response:
        if self.has_imds_v2 and request.headers.get("X-aws-ec2-metadata-token") != "imds-session":
            raise web.HTTPUnauthorized
        documents = {
            "meta-data/placement/availability-zone/": f"{REGION}-dub-1a",
            "meta-data/iam/security-credentials/": "join",
            "meta-data/iam/security-credentials/join": _format_credentials("ASIAINSTANCE"),
        }
        return web.Response(text=documents[request.match_info["path"]])

    async def _container(self, request: web.Request) -> web.Response:
        require(request.headers.get("Authorization") == "identity", "AccessDenied")
        return web.Response(text=_format_credentials("ASIACONTAINER"))

    async def _task(self, _request: web.Request) -> web.Response:
        return web.json_response({"TaskARN": f"arn:aws:ecs:{REGION}:123456789012:task/main/1"})


def _format_credentials(key_id: str) -> str:
    key = {"AccessKeyId": key_id, "SecretAccessKey": SECRET, "Token": SESSION_TOKEN}
    return json.dumps({"Code": "Success", "Expiration": _EXPIRATION, **key})
