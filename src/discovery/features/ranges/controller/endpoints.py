"""Handlers for operator requests, such as `Range.Create` and `Range.Status` (`schema/control.py`)."""

from discovery.features.ranges.logic import declarations, status
from discovery.features.ranges.logic.survey import Survey
from discovery.features.ranges.schema import control
from discovery.model.rpc.requests import DCSpecificRequest, Empty
from discovery.server.access.call import OPERATOR_READ, OPERATOR_WRITE
from discovery.server.context import ServerContext
from discovery.telemetry import fields

from .task import Controller


def install(server: ServerContext, controller: Controller) -> None:
    handlers = _Handlers(server, controller)
    server.add_endpoint(control.RANGE_CREATE, handlers.create, rule=OPERATOR_WRITE)
    server.add_endpoint(control.RANGE_UPDATE, handlers.update, rule=OPERATOR_WRITE)
    server.add_endpoint(control.RANGE_DELETE, handlers.delete, rule=OPERATOR_WRITE)
    server.add_endpoint(control.RANGE_SPLIT, handlers.split, rule=OPERATOR_WRITE)
    server.add_endpoint(control.RANGE_DRAIN, handlers.drain, rule=OPERATOR_WRITE)
    server.add_endpoint(control.RANGE_RECOVER, handlers.recover, rule=OPERATOR_WRITE)
    server.add_endpoint(control.RANGE_LIST, handlers.list_all, rule=OPERATOR_READ)


class _Handlers:
    def __init__(self, server: ServerContext, controller: Controller) -> None:
        self._controller = controller
        self._reports = controller.reports
        self._replica = server.replica
        self._log = server.log.getChild("ranges")

    async def create(self, request: control.CreateRequest) -> Empty:
        await self._reports.collect()
        voters = len(self._replica.configuration.voters())
        await self._controller.change_table(lambda survey: declarations.create_prefix(survey, request, voters=voters))
        return Empty()

    async def update(self, request: control.UpdateRequest) -> Empty:
        await self._get_survey()
        await self._controller.change_table(lambda survey: declarations.update_prefix(survey, request))
        return Empty()

    async def delete(self, request: control.DeleteRequest) -> Empty:
        await self._controller.change_table(lambda survey: declarations.delete_prefix(survey, request.prefix))
        return Empty()

    async def split(self, request: control.SplitRequest) -> Empty:
        await self._controller.change_table(
            lambda survey: declarations.set_boundary(survey, request.key, is_kept=not request.cancel)
        )
        return Empty()

    async def drain(self, request: control.DrainRequest) -> control.DrainReply:
        await self._reports.collect()
        server = declarations.find_server(self._reports.get_survey(), request.server)
        await self._controller.change_table(
            lambda survey: declarations.set_draining(survey, server.id, is_draining=not request.cancel)
        )
        return status.describe_drain(self._reports.get_survey(), server)

    async def recover(self, request: control.RecoverRequest) -> control.RecoverReply:
        await self._reports.collect()
        await self._controller.change_table(lambda survey: declarations.recover_ranges(survey, request.ids))
        survey = self._reports.get_survey()
        ids = set(request.ids)
        names = {row.id: survey.get_server(row.replicas[0].server).name for row in survey.table.ranges if row.id in ids}
        for range_id, name in names.items():
            self._log.warning("recovering range from one replica, writes may be lost", extra=fields(range=range_id, server=name))
        return control.RecoverReply(server=", ".join(sorted(set(names.values()))))

    async def list_all(self, _request: DCSpecificRequest) -> control.RangeList:
        return status.build_list(await self._get_survey())

    async def _get_survey(self) -> Survey:
        """Return the survey, and wait for the first reports if a new leader has none yet."""
        if not self._reports.are_known and self._reports.get_survey().table.ranges:
            await self._reports.collect()
        return self._reports.get_survey()
