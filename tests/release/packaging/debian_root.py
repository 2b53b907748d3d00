"""Root directories of a minimal Debian system, which has no Python."""

import subprocess
from pathlib import Path


def run(*command: str | Path, directory: Path | None = None) -> str:
    """Run a command that must succeed, and return its output."""
    done = subprocess.run(command, cwd=directory, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command} ended with {done.returncode}:\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    return done.stdout


def find_mirror(suite: str) -> str | None:
    """Return the Debian mirror in the apt configuration of this machine."""
    mirrors = run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian", f"Codename: {suite}")
    return next(iter(mirrors.split()), None)


def bootstrap(path: Path, suite: str, mirror: str, *packages: str) -> None:
    """Install `packages`, and what every Debian image has: the essential packages, apt and passwd."""
    options = ["--variant=apt", f"--include={','.join(['passwd', *packages])}", "--dpkgopt=force-unsafe-io"]
    options += [f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in ("doc", "info", "locale", "man/??", "zoneinfo/right")]
    run("unshare", "--mount", "mmdebstrap", "--mode=root", *options, suite, path, f"deb {mirror} {suite} main")


class DebianRoot:
    """Copy of the root directory `original`. It consists of hard links, so files must be replaced instead of changed."""

    def __init__(self, original: Path, path: Path) -> None:
        self.path = path
        run("cp", "--archive", "--link", original, path)

    def prefix(self, user: str = "root") -> list[str]:
        """Return the first words of a command that runs in this root, with an empty environment."""
        mount = ["unshare", "--mount", "sh", "-c", 'mount -t proc proc "$0/proc" && exec chroot "$0" "$@"', str(self.path)]
        change_user = [] if user == "root" else ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups"]
        return [*mount, *change_user, "env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin"]

    def run(self, script: str, user: str = "root") -> str:
        return run(*self.prefix(user), "sh", "-ec", script)
