"""Directories of a server that was configured like a member of etcd."""

from pathlib import Path

from discovery.config.options import Options
from discovery.daemon.errors import StartFailed, opening
from discovery.storage.files import LOG_FILE, fsync_dir
from discovery.storage.log import LogStore


def refuse_etcd_directories(options: Options) -> None:
    """Raise `StartFailed` if etcd itself has written to the directories. A start would look like the loss of all keys."""
    for directory, pattern in (
        (options.data_dir, "member/snap"),
        (options.data_dir, "member/wal"),
        (options.etcd.wal_dir, "*.wal"),
    ):
        with opening(directory):
            found = next(Path(directory).glob(pattern), None) if directory else None
        if found:
            raise StartFailed(
                f"{directory} belongs to an etcd server (it contains {found}) and was left unchanged. Use an empty directory, "
                'and copy the keys from the running etcd with "etcdctl make-mirror" (see docs/etcd.md)'
            )


def link_raft_directory(link: Path, wal_dir: Path) -> None:
    """Make `link` point to `wal_dir`, so that tools find the log through the data directory. Raises `StartFailed`."""
    with opening(f"etcd.wal_dir {wal_dir}"):
        if link.resolve() == wal_dir.resolve():
            if link.is_symlink() and not (wal_dir / LOG_FILE).exists():
                raise StartFailed(
                    f"the log is missing in {wal_dir}. Mount its disk, or empty {link.parent} to start without data"
                )
        elif link.is_symlink() or link.exists():
            raise StartFailed(f"etcd.wal_dir is {wal_dir}, but the log is in {link.resolve()}. Move its files, and remove {link}")
        else:
            # Create the log first. If this start fails, the next one would take a link without a log for a missing disk.
            LogStore(wal_dir / LOG_FILE).close()
            link.symlink_to(wal_dir.resolve())
            fsync_dir(link.parent)
