"""Ranges on a server: routing, its range processes, the controller, and the main group's part in moves."""

from typing import NamedTuple

from discovery.server.context import ServerContext

from .controller import endpoints
from .controller.duty import Controller
from .controller.reporter import Reporter
from .leader import main
from .leader.link import LeaderLink
from .process.manager import ProcessManager
from .routing import server as routing


class ServerRanges(NamedTuple):
    processes: ProcessManager
    controller: Controller
    link: LeaderLink


def install(server: ServerContext) -> ServerRanges:
    routing.install(server)
    processes = ProcessManager(server)
    link = main.install(server, processes.groups.call)
    controller = Controller(server, link)
    Reporter(server, processes.collect_reports, processes.process_count)
    endpoints.install(server, controller)
    return ServerRanges(processes, controller, link)
