"""Users for the tests of authentication."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc

from discovery.features.etcd.api.methods import METHODS
from discovery.features.etcd.state.operations import READ_WRITE
from tests.framework.agents import Agent, fresh_address
from tests.framework.certificates import Ca
from tests.framework.features.etcd.helpers import ETCD_PORT, Client, etcd_flag

PASSWORD = "correct horse"
TLS_PORT = 2479


@contextlib.contextmanager
def run_protected_agent(directory: Path, ca: Ca, settings: str = "") -> Iterator[str]:
    """Run a server with the users root and ann, and a second listener for TLS. Yield its IP address."""
    address = fresh_address()
    certificate, key = ca.issue("server", address=address)
    settings += f"""
        listen_client_urls = ["http://{address}:{ETCD_PORT}", "https://{address}:{TLS_PORT}"]
        cert_file = "{certificate}"
        key_file = "{key}"
        bcrypt_cost = 4
    """
    agent = Agent(directory, "protected", "-dev", etcd_flag(settings), address=address)
    try:
        with Client(agent.start().ready().address) as client:
            enable_authentication(client)
            add_user(client, "ann")
        yield address
    finally:
        agent.kill()


def enable_authentication(client: Client) -> None:
    """Create the user root, enable authentication, and log `client` in."""
    client.call("UserAdd", name="root", password=PASSWORD)
    client.call("UserGrantRole", user="root", role="root")
    client.call("AuthEnable")
    client.metadata["token"] = log_in(client, "root")


def add_user(root: Client, name: str, directory: str = "") -> None:
    """Create a user with a role of the same name, which may read and write the keys under `directory/` or `name/`."""
    start = (directory or name).encode()
    root.call("UserAdd", name=name, password=PASSWORD)
    root.call("RoleAdd", name=name)
    root.call("RoleGrantPermission", name=name, perm={"permType": READ_WRITE, "key": start + b"/", "range_end": start + b"0"})
    root.call("UserGrantRole", user=name, role=name)


def log_in(client: Client, name: str, password: str = PASSWORD) -> str:
    return str(client.call("Authenticate", name=name, password=password).token)


def attempt(client: Client, name: str, /, **fields: Any) -> str:
    """Call any method. Return `OK`, the status and text of its error, or the reason for which a watch was rejected."""
    method = next(each for each in METHODS.values() if each.name == name)
    try:
        if method.streams_requests:
            stream = client.open(name)
            stream.send(**fields)
            response = stream.receive()
            stream.close()
            return getattr(response, "cancel_reason", "") or "OK"
        response = client.call(name, **fields)
        if method.streams_responses:
            next(response)
            response.cancel()
    except grpc.RpcError as error:
        return f"{error.code().name}: {error.details()}"
    except StopIteration:
        return "no response"
    return "OK"
