"""Options of the servers that a migration starts."""

from msgspec.structs import replace

from discovery.config.options import Backup, Options
from discovery.features.migration.takeover.server_process import Overrides, apply_overrides


def test_backups_begin_when_the_server_has_replaced_consul() -> None:
    options = Options(backup=Backup(directory="backups"))
    final = Overrides(socket_path="http", joins=(), size=3)
    assert not apply_overrides(options, replace(final, temporary_port=8310)).backup.directory
    assert apply_overrides(options, final).backup == options.backup
