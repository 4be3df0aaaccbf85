"""Finds out whether a directory of the job is inside a container that a scheduler will remove.

Every write to such a directory succeeds, so the job would commit all its checkpoints, exit with 0, and leave nothing.
That happens in a pod without its volume, and to a relative path under pyxis, which starts in the image's directory.

The loss is certain only if the container is removed as soon as the agent exits. Otherwise a script may still copy the
checkpoints, or a user may work in a long-lived container, so the job only warns. A container that no scheduler has
started stays until its user removes it, and is treated like a host.
"""

import os
import re
from pathlib import Path
from typing import NamedTuple

from ...checkpoint_io.storage.location import location_of, storage
from ...protocol.host.mounts import mount_of
from ...protocol.host.ownership import in_pod
from ..shared.environment_rules import Environ

MOUNTINFO = Path("/proc/self/mountinfo")
CONTAINER_SAVE = "SLURM_SPANK__SLURM_SPANK_OPTION_pyxis_container_save"
"""Set with `--container-save`, with which pyxis exports the container before it removes it."""
CONTAINER_IMAGE = "SLURM_SPANK__SLURM_SPANK_OPTION_pyxis_container_image"
LOCAL_KINDS = re.compile(r"ext\d|xfs|btrfs|zfs|tmpfs|.*overlay.*")
"""File systems of one host. enroot may also keep its containers on a shared one."""


class Container(NamedTuple):
    """The container that a scheduler has started for the agent.

    ends_with_agent: The container's files are removed when the agent exits.
    fix: How to get a directory that outlives it.
    is_per_host: pyxis has created it on this host's own storage. An overlay alone may also hold a whole test cluster.
    """

    ends_with_agent: bool
    fix: str
    is_per_host: bool = False


def find_container(environ: Environ, pid: int) -> Container | None:
    """Return the container of the agent with this environment and pid; None if no scheduler has started one."""
    if in_pod(environ):
        return Container(pid == 1, "mount a persistent volume there")
    if "SLURM_JOB_ID" not in environ:
        return None
    fix = "give an absolute path in --container-mounts, or set --container-workdir to one"
    if apptainer_image(environ):
        fix = "mount a shared directory there with --bind"
    name = _root_directory().name
    root = mount_of(Path("/"))
    kind = root.kind if root is not None else ""
    if not name.startswith("pyxis_") and "overlay" not in kind:
        return None
    is_of_step = re.fullmatch(r"pyxis_(\d+_)?\d+\.\d+", name) is not None  # its name without --container-name
    ends_with_agent = is_of_step and environ.get("SLURM_TASK_PID") == str(pid) and CONTAINER_SAVE not in environ
    is_pyxis = name.startswith("pyxis_") or CONTAINER_IMAGE in environ
    return Container(ends_with_agent, fix, is_per_host=is_pyxis and LOCAL_KINDS.fullmatch(kind) is not None)


def apptainer_image(environ: Environ) -> str:
    """Return the image of the Apptainer or Singularity container that this process is in; empty outside one."""
    return environ.get("APPTAINER_CONTAINER") or environ.get("SINGULARITY_CONTAINER", "")


def is_in_container(directory: str) -> bool:
    """Whether `directory`, which need not exist, is on the root mount. Blocks if its file system hangs."""
    path = storage(location_of(directory)).mounted_path()
    if path is None:
        return False
    mount = mount_of(Path(os.path.realpath(path)))
    return mount is not None and mount.at == Path("/")


def is_in_temporary_mount(directory: Path) -> bool:
    """Whether `directory` is in a /tmp in memory, such as the one that enroot gives each container. May block."""
    mount = mount_of(Path(os.path.realpath(directory)))
    return mount is not None and (mount.at, mount.kind) == (Path("/tmp"), "tmpfs")


def _root_directory() -> Path:
    """Return the directory of the host's file system that is mounted as this process's root."""
    found = "/"
    for row in MOUNTINFO.read_text(encoding="utf-8", errors="surrogateescape").splitlines():
        source, target = row.split()[3:5]
        if target == "/":
            found = source
    return Path(found)
