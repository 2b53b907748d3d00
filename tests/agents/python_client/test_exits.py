"""Forked workers, and what they give up when they exit."""

import subprocess
import sys

from .servers import TOKEN, Server, with_long_consul

pytestmark = with_long_consul

START = """
import asyncio, multiprocessing, os, sys, threading, time, types
import discovery_client
from discovery_client import AsyncClient, Client, Service, register_wsgi

address, token, name = sys.argv[1:]
client, kept = Client(address, token=token), []

def until(probe):
    while not probe():
        time.sleep(0.01)

def run_child(work):
    child = multiprocessing.get_context("fork").Process(target=work, daemon=True)
    child.start()
    child.join()
    assert child.exitcode == 0

def is_free(key):
    try:
        with client.lock(f"{name}/{key}", timeout=0):
            return True
    except TimeoutError:
        return False

def is_registered():
    return client.request("GET", f"/v1/agent/service/{name}").status == 200

def lead(key):
    election = client.elect(f"{name}/{key}", ttl=60)
    until(lambda: election.is_leader)
    return election
"""
MULTIPROCESSING = """
def work():
    election = lead("child")
    kept.extend([client.lock(f"{name}/open", ttl=60), asyncio.new_event_loop()])
    kept[0].__enter__()
    kept.append(AsyncClient(address, token=token).elect)
    async def lead_in_loop():
        candidate = kept[2](f"{name}/loop", ttl=60)
        while not candidate.is_leader:
            await asyncio.sleep(0.01)
    kept[1].run_until_complete(lead_in_loop())
    is_held = threading.Event()
    def hold():
        with client.lock(f"{name}/busy", ttl=60):
            is_held.set()
            threading.Event().wait()
    threading.Thread(target=hold, daemon=True).start()
    is_held.wait()
    register_wsgi(lambda *_: [], Service(name, 1, id=name, client=client))({}, None)
    until(is_registered)
    def outlive():
        threading.main_thread().join()
        client.kv.put(f"{name}/late", str(election.is_leader))
    threading.Thread(target=outlive).start()

parent = lead("parent")
run_child(work)
assert [key for key in ("child", "open", "loop", "busy", "parent") if is_free(key)] == ["child", "open", "loop"]
assert not client.kv.get_entry(f"{name}/busy").session
assert not is_registered()
assert client.kv.get(f"{name}/late") == "True"
"""
CELERY = """
receivers = []
sys.modules["celery.signals"] = types.SimpleNamespace(worker_process_shutdown=types.SimpleNamespace(connect=receivers.append))
if not os.fork():
    lead("child")
    for receiver in receivers:
        receiver(sender=None, pid=os.getpid(), exitcode=0)
    os._exit(0)
os.wait()
assert is_free("child")
"""
SETTINGS = """
def work():
    client.kv.put(f"{name}/color", "red")
    assert settings["color"] == "red"
    client.kv.put(f"{name}/color", "green")
    until(lambda: settings["color"] == "green")

settings = discovery_client.LiveSettings(name, client)
client.kv.put(f"{name}/color", "blue")
until(lambda: settings)
run_child(work)
"""


def run(program: str, server: Server, name: str) -> None:
    subprocess.run([sys.executable, "-c", START + program, server.address, TOKEN, name], timeout=120, check=True)


def test_child_of_multiprocessing_gives_up_only_its_own(server: Server, name: str) -> None:
    run(MULTIPROCESSING, server, name)


def test_worker_gives_up_its_leadership_at_the_signal_of_celery(server: Server, name: str) -> None:
    run(CELERY, server, name)


def test_live_settings_follow_changes_after_a_fork(server: Server, name: str) -> None:
    run(SETTINGS, server, name)
