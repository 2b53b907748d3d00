"""Setup of ranges on a server: routing, range processes, the controller, the main group's side of moves, and backups."""

from functools import partial
from typing import NamedTuple

from discovery.server.context import ServerContext
from discovery.server.external_data import ExternalData

from . import comparison, gauges
from .backups import save
from .backups.restore import Restorer
from .controller import endpoints
from .controller.reporter import Reporter
from .controller.task import Controller
from .current_table import CurrentTable
from .leader import main
from .leader.link import LeaderLink
from .process.manager import ProcessManager
from .routing import server as routing


class ServerRanges(NamedTuple):
    processes: ProcessManager
    controller: Controller
    link: LeaderLink
    external_data: ExternalData


def install(server: ServerContext) -> ServerRanges:
    table = CurrentTable(server.reader)
    routing.install(server, table)
    processes = ProcessManager(server, table)
    link = main.install(server, table, processes.groups.call)
    controller = Controller(server, table, link, processes.groups.call)
    Reporter(server, table, processes.collect_reports, processes.process_count)
    endpoints.install(server, controller)
    comparison.install_server(server, table, processes.groups)
    gauges.install(server.metrics, controller.find_status)
    external_data = ExternalData(
        attach=partial(save.attach, server, processes.groups),
        restore=Restorer(server, table, controller, link).restore,
    )
    return ServerRanges(processes, controller, link, external_data)
