"""Checks that a node has what its agent and ranks will need.

Checks that the agent also runs at startup call the same functions.
"""

import os
import platform
import re
import resource
import shutil
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from perdure import __version__

from ...protocol.host.directory_trial import within
from ...protocol.host.text import size
from ...protocol.run_files.keys import new_keys
from ...protocol.transport.tls import WITHOUT_TLS, TlsUnavailable, tls_context
from ...protocol.transport.wire import host_address
from ...worker_runtime.agent import requirements
from ...worker_runtime.shared.environment_rules import check_environment, observe, too_few_gpus
from ..launch.torchrun_options import visible_gpus
from .report import Diagnosis, diagnoses_of
from .torch_check import torch_problems

SHARED_MEMORY = 1 << 30
"""The size of /dev/shm in bytes below which NCCL and data loaders fail. Containers default to 64 MB."""

NAME_S = 1.0
"""Warn if a reverse DNS lookup takes more than this many seconds."""
ANSWER_S = 10.0

COMMUNICATION = ("NCCL_", "TORCH_NCCL_", "GLOO_", "UCX_")
"""Prefixes of the environment variables that configure communication between ranks."""

DRIVER = Path("/proc/driver/nvidia/version")
DRIVER_VERSION = re.compile(r"NVRM version:.*?\s(\d+(?:\.\d+)+)")
"""The words before the number differ between NVIDIA's open and proprietary kernel modules."""


def facts(environ: Mapping[str, str]) -> dict[str, str]:
    """Return this node's software versions, GPU count and communication variables, which all nodes should share."""
    stack = observe(environ)
    found = {
        "perdure": __version__,
        "Python": platform.python_version(),
        "torch": stack.torch or "none",
        "Linux": platform.release(),
        "GPU count": str(visible_gpus(environ, os.listdir("/dev"))),
        **{name: value for name, value in environ.items() if name.startswith(COMMUNICATION)},
    }
    if stack.nccl:
        found["NCCL"] = stack.nccl
    if DRIVER.exists() and (version := DRIVER_VERSION.search(DRIVER.read_text())):
        found["the NVIDIA driver"] = version[1]
    return found


def check(environ: Mapping[str, str], nproc: int) -> Iterator[Diagnosis]:
    yield from (Diagnosis(text) for text in (requirements.missing(), requirements.too_few_files(nproc)) if text)
    stack = observe(environ)
    yield from diagnoses_of(check_environment(environ, stack))
    warnings = [*torch_problems(environ), too_few_gpus(nproc, visible_gpus(environ, os.listdir("/dev")))]
    yield from (Diagnosis(text, is_error=False) for text in warnings if text)
    yield from check_memory(os.statvfs("/dev/shm"), resource.getrlimit(resource.RLIMIT_MEMLOCK)[0])
    yield from check_interfaces(environ, {name for _, name in socket.if_nameindex()})
    yield from check_names()
    yield from check_tls()
    yield from check_slurm(environ)


def check_memory(shm: os.statvfs_result, lockable: int) -> Iterator[Diagnosis]:
    """Check the size of /dev/shm (`shm`) and the locked-memory limit (`lockable`, in bytes)."""
    nbytes = shm.f_blocks * shm.f_frsize
    if nbytes < SHARED_MEMORY:
        text = f"/dev/shm has only {size(nbytes)}, and NCCL and data loaders share memory there"
        yield Diagnosis(f"{text}: give the container more (docker run --shm-size=16g)")
    if lockable != resource.RLIM_INFINITY and Path("/sys/class/infiniband").exists():
        fix = "remove the limit (ulimit -l unlimited; LimitMEMLOCK= of slurmd or the container)"
        yield Diagnosis(
            f"a process may lock only {size(lockable)} of memory, but InfiniBand must lock all its buffers: {fix}"
        )


def check_interfaces(environ: Mapping[str, str], there: set[str]) -> Iterator[Diagnosis]:
    """Check that NCCL_SOCKET_IFNAME and GLOO_SOCKET_IFNAME match one of this node's interfaces, `there`."""
    for name in ("NCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME"):
        wanted = environ.get(name, "")
        if not wanted or wanted.startswith("^"):  # ^ starts a list of exclusions
            continue
        # NCCL matches prefixes, unless the list starts with =.
        begins = name.startswith("NCCL") and not wanted.startswith("=")
        words = wanted.removeprefix("=").split(",")
        if not any(each == word or (begins and each.startswith(word)) for each in there for word in words):
            yield Diagnosis(
                f"{name}={wanted} matches no interface of this machine: use one of {', '.join(sorted(there))}"
            )


def check_tls() -> Iterator[Diagnosis]:
    """Check that this node can make the certificates with which nodes transfer shards."""
    try:
        tls_context(new_keys(), is_server=True)
    except (TlsUnavailable, OSError) as error:
        yield Diagnosis(f"{WITHOUT_TLS}: {error}")


def check_slurm(environ: Mapping[str, str]) -> Iterator[Diagnosis]:
    """In a Slurm step, check for the commands that agents need when the batch host is lost."""
    lacking = [
        name for name in ("squeue", "scancel", "scontrol") if shutil.which(name, path=environ.get("PATH")) is None
    ]
    if "SLURM_STEP_ID" in environ and lacking:
        text = f"{', '.join(lacking)} not found on this node, so a job that loses its batch node cannot free its nodes"
        yield Diagnosis(f"{text}: use `perdure slurm --srun`, or put Slurm's commands into PATH", is_error=False)


def check_names() -> Iterator[Diagnosis]:
    """Check that reverse DNS is fast, because torch's store looks up every address that it connects to."""
    address = host_address()
    if ":" not in address:
        address = f"::ffff:{address}"  # the form torch uses; a plain IPv4 entry in /etc/hosts does not match it

    def look_up() -> str:
        begin = time.monotonic()
        with suppress(OSError):  # an address without a name does no harm
            socket.getnameinfo((address, 0), 0)
        took = time.monotonic() - begin
        return f"took {took:.1f} s" if took > NAME_S else ""

    if delay := within(ANSWER_S, look_up, f"got no answer for {ANSWER_S:g} s"):
        fix = "add the nodes to /etc/hosts with addresses in this form, or repair the name service"
        text = f"the reverse DNS lookup of {address} {delay}, and torch repeats it whenever a rank connects"
        yield Diagnosis(f"{text}: {fix}", is_error=False)
