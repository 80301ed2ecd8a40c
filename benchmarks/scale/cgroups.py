"""Limits the CPU time of running processes with the cgroups of Linux, version 1 or 2.

Each process, or each set of processes, gets a new group. A keeper removes the groups: a shell that waits for the end of
a pipe. So they also go when the benchmark is interrupted or killed. It changes no group that it has not created.
"""

import secrets
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import NamedTuple

# Only an empty group can be removed. A process that is ending cannot be moved, and is in its group for a moment longer.
_KEEPER_SCRIPT = """
trap "" HUP INT TERM
read -r _
home=$1
shift
for group; do
    for attempt in 1 2 3 4 5; do
        [ -d "$group" ] || break
        for pid in $(cat "$group/cgroup.procs"); do echo "$pid" > "$home/cgroup.procs"; done 2> /dev/null
        rmdir "$group" || sleep 1
    done
done
"""


class NoLimitsError(Exception):
    """This process cannot limit the CPU time of others. The message says why."""


class Share(NamedTuple):
    """All threads of a process together may run for `quota_us` in each `period_us`."""

    quota_us: int
    period_us: int

    @property
    def cores(self) -> float:
        """The share as a fraction of one core."""
        return self.quota_us / self.period_us


class Controller(NamedTuple):
    """The CPU controller. This process and its children are in the group `home`, and new groups go into `parent`."""

    version: int
    home: Path
    parent: Path

    def settings(self, share: Share) -> dict[str, str]:
        """Return the content of the files that limit a group, by their names."""
        if self.version == 1:
            return {"cpu.cfs_period_us": str(share.period_us), "cpu.cfs_quota_us": str(share.quota_us)}
        return {"cpu.max": f"{share.quota_us} {share.period_us}"}


def find_controller(process: Path = Path("/proc/self")) -> Controller:
    """Return the CPU controller of a process, given by its directory in /proc. Raises `NoLimitsError`."""
    groups: dict[str, Path] = {}  # by the name of the controller, which is empty for version 2
    for line in (process / "cgroup").read_text().splitlines():
        _, names, path = line.split(":", 2)
        groups |= dict.fromkeys(names.split(","), Path(path))
    for line in (process / "mountinfo").read_text().splitlines():
        _, _, _, root, mount, *_, kind, _, options = line.split(" ")
        is_v1 = kind == "cgroup" and "cpu" in options.split(",")
        is_v2 = kind == "cgroup2" and "cpu" not in groups
        if (is_v1 or is_v2) and (group := groups["cpu" if is_v1 else ""]).is_relative_to(root):
            home = Path(mount) / group.relative_to(root)  # a container may see only a part of the hierarchy
            return Controller(1, home, home) if is_v1 else Controller(2, home, _nearest_parent(home, Path(mount)))
    raise NoLimitsError("no cgroup file system with the CPU controller is mounted")


def _nearest_parent(home: Path, mount: Path) -> Path:
    """Return the nearest group whose children have the controller. In version 2, one with processes cannot."""
    for group in (home, *home.parents):
        if group.is_relative_to(mount) and "cpu" in (group / "cgroup.subtree_control").read_text().split():
            return group
    raise NoLimitsError("`cgroup.subtree_control` enables the CPU controller in no group above this process")


def limited(pids: Sequence[int], share: Share) -> AbstractContextManager[list[Path]]:
    """Limit each of these children of this process to a share, and yield their groups. Raises `NoLimitsError`."""
    return limited_together([[pid] for pid in pids], share)


@contextmanager
def limited_together(machines: Sequence[Sequence[int]], share: Share) -> Iterator[list[Path]]:
    """As `limited`, but the processes of each machine have one share together."""
    controller, run = find_controller(), secrets.token_hex(4)
    groups = [controller.parent / f"gimmal-bench-{run}-{pids[0]}" for pids in machines]
    command = ["/bin/sh", "-c", _KEEPER_SCRIPT, "keeper", str(controller.home), *map(str, groups)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, process_group=0):
        try:
            for pids, group in zip(machines, groups, strict=True):
                group.mkdir()
                for name, text in [*controller.settings(share).items(), *[("cgroup.procs", str(pid)) for pid in pids]]:
                    (group / name).write_text(text)
        except OSError as error:
            raise NoLimitsError(f"cannot set up a cgroup: {error.strerror}") from error
        yield groups


def why_no_limits(share: Share) -> str:
    """Try to limit a new process. Return why that fails, or an empty text."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        try:
            with limited([child.pid], share):
                return ""
        except NoLimitsError as error:
            return str(error)
