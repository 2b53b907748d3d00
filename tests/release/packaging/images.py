"""Container images, as archives that podman and containerd can load."""

import re
from pathlib import Path

from tests.framework.installed_programs import find
from tests.framework.namespaces import package_registries

from .debian_root import run


def _buildah(directory: Path, *words: str | Path) -> str:
    storage = ["--storage-driver=vfs", f"--root={directory}/images", f"--runroot={directory}/containers"]
    return run("env", "BUILDAH_ISOLATION=chroot", "BUILDAH_FORMAT=docker", "buildah", *storage, *words).strip()


def build_image(base_root: Path, context: Path, directory: Path, name: str) -> Path:
    """Run the steps of the container file in `context`, with a base image made of `base_root`."""
    base = _buildah(directory, "from", "scratch")
    run("cp", "--archive", "--link", "--no-target-directory", base_root, _buildah(directory, "mount", base))
    _buildah(directory, "commit", "--rm", base, "base")
    archive = directory / "discovery.tar"
    with package_registries():
        _buildah(directory, "build", "--pull-never", "--build-arg=BASE=localhost/base", "--tag=discovery", context)
    _buildah(directory, "push", "discovery", f"docker-archive:{archive}:{name}")
    return archive


def build_pause_image(directory: Path) -> Path:
    """Build the image of the process that holds the namespaces of a pod."""
    container, archive = _buildah(directory, "from", "scratch"), directory / "pause.tar"
    _buildah(directory, "copy", container, str(find("catatonit")), "/pause")
    _buildah(directory, "config", '--entrypoint=["/pause", "-P"]', container)
    _buildah(directory, "commit", "--rm", container, f"docker-archive:{archive}:localhost/pause:latest")
    return archive


def build_program_image(directory: Path, name: str, files: dict[str, Path], entrypoint: str) -> Path:
    """Build an image with BusyBox and these files of the machine, by their path in the image. It runs as user 100."""
    container, archive = _buildah(directory, "from", "scratch"), directory / "programs.tar"
    root = Path(_buildah(directory, "mount", container))
    files = files | {"/bin/busybox": Path(str(find("busybox")))}
    # ldd fails for a program that needs no libraries.
    libraries = re.findall(r"(/\S+) \(0x", run("sh", "-c", 'ldd "$@" || true', "ldd", *files.values()))
    for target, source in (files | {library: Path(library) for library in libraries}).items():
        run("install", "-D", source, f"{root}{target}")
    for command in run(root / "bin/busybox", "--list").split():
        if not (root / "bin" / command).exists():
            (root / "bin" / command).symlink_to("busybox")
    _buildah(directory, "config", "--user=100", "--env=PATH=/bin", f'--entrypoint=["{entrypoint}"]', container)
    _buildah(directory, "commit", "--rm", container, f"docker-archive:{archive}:{name}")
    return archive
