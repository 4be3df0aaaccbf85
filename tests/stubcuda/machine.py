"""A machine with stub GPUs, as a test sees it: the variables that load the stub, hardware faults, and a log of calls.

The test and the stub share only a directory. A fault is a file in it, and so is the log; src/machine.cpp is the other
end. This module imports nothing of the tests, because processes on the stub load it by its path.

The agents of a job with several nodes share one machine. Each node has its own GPUs 0, 1, ... A process belongs to the
node that the first of STUBCUDA_NODE, PERDURE_NODE and SLURMD_NODENAME names, or else to one with the host's name.
"""

import json
import os
import platform
import shutil
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
BUILT = Path(os.environ.get("STUBCUDA_BUILD") or HERE.parents[1] / "build" / "stubcuda")
"""The directory of the libraries. They work only with the torch that they were built for."""
NEW_RECOVERY_ACTION = 154
"""The Xid with which the driver announces a change of a GPU's recovery action."""
REPORTS = ("sender", "receiver", "both", "turns", "none")
"""Which end of a cut gets NCCL's error: the node that sends to the faulty one, that node itself, both, each in every
other restart, or none, so that all ranks hang."""
FULL_RATE = "400 Gb/sec (4X NDR)"
MOST_LINK_DOWNS = 255
"""A port's counter `link_downed` has eight bits, and stops at its maximum."""


def unbuildable_reason():
    """Return why the stub cannot be built on this machine, or "" if it can."""
    if platform.machine() != "x86_64":
        return "the stub drivers need x86-64"
    if not (shutil.which("g++") and shutil.which("make")):
        return "the stub drivers need g++ and make"
    return ""


def unavailable_reason(built=None):
    """Return why no test can run on the stub in the directory `built`, by default BUILT, or "" if tests can."""
    built = built or BUILT
    if (built / "libstubcuda.so").exists() and (built / "libstubkernels.so").exists():
        return ""
    return unbuildable_reason() or "the stub drivers are not built"


class StubMachine:
    """One or more nodes with stub GPUs.

    A method that injects a fault ends it with `on=False`. A fault of a GPU applies to the GPU with that index on every
    node, unless `node` names one. Indices are those of NVML, whatever CUDA_VISIBLE_DEVICES is.

    Args:
        directory: Holds the communicators, the faults and the log of calls. The nodes of one job share it.
        gpus: The number of GPUs of each node, at most 8.
        memory_mb: The memory of each GPU.
        kernel_us: The least duration of a kernel or copy, so that the host runs further ahead.
        stream_seed: Unless it is 0, streams run in an order that is drawn from it, and some kernels take much longer
            than `kernel_us`. A missing wait between two streams then gives wrong results.
        network: Whether a peer's death or abort becomes `ncclRemoteError`, as over a network. Otherwise it goes
            unnoticed, as over NVLink.
    """

    is_real = False
    is_simulated = True
    shares_gpu = False
    built = BUILT

    def __init__(self, directory, gpus=4, memory_mb=1024, *, kernel_us=0, stream_seed=0, network=False):
        self.directory = Path(directory)
        self.gpus = gpus
        self.memory_mb = memory_mb
        self.kernel_us = kernel_us
        self.stream_seed = stream_seed
        self.network = network
        self.directory.mkdir(parents=True, exist_ok=True)

    @classmethod
    def current(cls):
        """Return the machine that this process runs on."""
        return cls(
            os.environ["STUBCUDA_DIR"],
            gpus=_setting("GPUS", 4),
            memory_mb=_setting("MEMORY_MB", 1024),
            kernel_us=_setting("KERNEL_US", 0),
            stream_seed=_setting("STREAM_SEED", 0),
            network=bool(_setting("NETWORK", 0)),
        )

    def environment(self, *paths):
        """Return the variables that put a process and its children on this machine. PYTHONPATH also gets `paths`."""
        inherited = filter(None, [os.environ.get("PYTHONPATH")])
        return {
            # A process must start with these. The stub reads the others when CUDA is first used.
            "LD_PRELOAD": str(self.built / "libstubcuda.so"),
            "LD_LIBRARY_PATH": str(self.built),
            "PYTHONPATH": os.pathsep.join(map(str, [HERE / "site", *paths, *inherited])),
            "TORCH_DISABLE_NATIVE_JIT": "1",
            "USE_PYTORCH_KERNEL_CACHE": "0",
        } | {
            "STUBCUDA_BUILD": str(self.built),
            "STUBCUDA_DIR": str(self.directory),
            "STUBCUDA_GPUS": str(self.gpus),
            "STUBCUDA_MEMORY_MB": str(self.memory_mb),
            "STUBCUDA_KERNEL_US": str(self.kernel_us),
            "STUBCUDA_STREAM_SEED": str(self.stream_seed),
            "STUBCUDA_NETWORK": str(int(self.network)),
        }

    def uuid(self, gpu):
        """Return a GPU's UUID as torch prints it. NVML puts `GPU-` before it. All nodes have the same UUIDs."""
        return f"{gpu:08x}-0000-0000-0000-000000000000"

    # ---- faults of one GPU --------------------------------------------------------------------------------------

    def needs_reset(self, gpu, on=True, *, node=None):
        """NVML reports the recovery action GPU_RESET for this GPU."""
        self._set_for_gpu(gpu, "reset", on, node)

    def lost(self, gpu, on=True, *, node=None):
        """The GPU has fallen off the bus: NVML reports GPU_IS_LOST, and every CUDA call on it fails."""
        self._set_for_gpu(gpu, "lost", on, node)

    def link_down(self, gpu, link=0, on=True, *, node=None):
        """NVML reports this NVLink as inactive. Each GPU has four."""
        self._set_for_gpu(gpu, f"nvlink{link}", on, node)

    def xid(self, gpu, code, on=True, *, node=None):
        """NVML delivers this Xid event once. CUDA calls are not affected; `lost` makes them fail."""
        self._set_for_gpu(gpu, f"xid{code}", on, node)

    def ecc_error(self, gpu, on=True, *, node=None):
        """NVML counts one uncorrectable ECC error."""
        self._set_for_gpu(gpu, "ecc", on, node)

    def remapping_fails(self, gpu, on=True, *, node=None):
        """NVML reports that a row of the GPU's memory could not be remapped."""
        self._set_for_gpu(gpu, "remapping", on, node)

    def abort_hangs(self, gpu, on=True, *, node=None):
        """ncclCommAbort on this GPU has no effect and does not return."""
        self._set_for_gpu(gpu, "abort-hangs", on, node)

    # ---- the network between the nodes --------------------------------------------------------------------------

    def connect(self, node, address, *, rate=FULL_RATE, link_downs=0, shares_switch=True):
        """Give each GPU of a node an adapter mlx5_N with one active port, under the same PCI switch.

        The node's processes see them in /sys. NCCL's errors on other nodes name the node by `address`.
        Without `shares_switch`, each GPU and each adapter has a PCI root complex of its own, as on GB200.
        """
        root = self.directory / "nodes" / node
        (root / "sys/bus/pci/devices").mkdir(parents=True)
        (root / "sys/class/infiniband").mkdir(parents=True)
        (root / "address").write_text(address)
        for gpu in range(self.gpus):
            switch = root / f"sys/devices/pci0000:{0x10 + gpu:02x}/0000:{0x10 + gpu:02x}:01.0"
            device = switch / f"0000:{gpu:02x}:00.0"
            if not shares_switch:
                switch = root / f"sys/devices/pci0000:{0x18 + gpu:02x}/0000:{0x18 + gpu:02x}:01.0"
            adapter = switch / f"0000:{0x20 + gpu:02x}:00.0"
            interface = adapter / f"infiniband/mlx5_{gpu}"
            port = interface / "ports/1"
            (port / "counters").mkdir(parents=True)
            device.mkdir(parents=True)
            for each in (device, adapter):
                (root / "sys/bus/pci/devices" / each.name).symlink_to(each)
            (root / "sys/class/infiniband" / interface.name).symlink_to(interface)  # NVRx finds the adapter by this
            (interface / "device").symlink_to(adapter)
            self._write(port / "counters/link_downed", f"{link_downs}\n")
            self._write(port / "rate", f"{rate}\n")
            self._write(port / "state", "4: ACTIVE\n")

    def port_down(self, node, gpu=0, on=True, *, reports="both"):
        """The port of a connected node's GPU is down in /sys. The processes that have listed it lose all traffic."""
        if on:
            self._count_link_down(node, gpu)
        self._write(self._port(node, gpu) / "state", "1: DOWN\n" if on else "4: ACTIVE\n")
        self._cut(f"port{gpu}@{node}", on, node, reports, adapter=gpu)

    def port_flaps(self, node, gpu=0, *, reports="both"):
        """The port has been down long enough to break the communicators that exist now. Only its counter shows it."""
        self._count_link_down(node, gpu)
        self._cut(f"flap{gpu}@{node}", True, node, reports, adapter=gpu, ended_ns=time.monotonic_ns())

    def adapter_vanishes(self, node, gpu=0, *, reports="both"):
        """The adapter leaves /sys for good, and the processes that have listed its port lose all traffic."""
        adapter = self._port(node, gpu).parents[1]
        adapter.rename(self.directory / "nodes" / node / adapter.name)
        self._cut(f"adapter{gpu}@{node}", True, node, reports, adapter=gpu)

    def bad_path(self, node, on=True, *, reports="both"):
        """All traffic to the node is lost although its ports are active, as behind a bad switch port or route."""
        self._cut(f"path@{node}", on, node, reports)

    def fabric_down(self, on=True, *, reports="sender"):
        """All traffic between nodes is lost, although their ports are active. Every node is then a sender."""
        self._cut("fabric", on, "*", reports)

    def uses_libfabric(self, on=True):
        """NCCL reports lost packets in the words of aws-ofi-nccl, as on EFA and Slingshot."""
        self._set("libfabric", on)

    def _port(self, node, gpu):
        return self.directory / "nodes" / node / f"sys/class/infiniband/mlx5_{gpu}/ports/1"

    def _count_link_down(self, node, gpu):
        counter = self._port(node, gpu) / "counters/link_downed"
        self._write(counter, f"{min(int(counter.read_text()) + 1, MOST_LINK_DOWNS)}\n")

    def _cut(self, name, on, node, reports, *, adapter=-1, ended_ns=0):
        """Begin or end a fault that src/nccl/network.cpp reads."""
        assert reports in REPORTS, reports
        (self.directory / "cuts").mkdir(exist_ok=True)
        self._set(f"cuts/{name}", on, text=f"{node} {reports} {adapter} {ended_ns}")

    # ---- other faults -------------------------------------------------------------------------------------------

    def miscomputes(self, pid, on=True):
        """The kernels of this process add 1 to the first element of each numeric result, without an error."""
        self._set(f"miscomputes-{pid}", on)

    def network_down(self, on=True, *, pid=None):
        """Communicators that exist now get ncclRemoteError, and their collectives never end. New ones work.

        With `pid`, only that process gets the error, and its peers wait for it.
        """
        name = "network-down"
        if pid is not None:
            name += f"-{pid}"
        self._set(name, on, text=str(time.monotonic_ns()))

    def abort_releases_peers(self, on=True):
        """A collective that one rank aborts ends with garbage on the others. With NCCL that depends on the ring."""
        self._set("abort-releases-peers", on)

    def abort_waits_for_peers(self, on=True):
        """An abort waits until the node's other ranks have aborted or died, as NCCL does without cuMem host memory."""
        self._set("abort-waits-for-peers", on)

    def pinning_fails(self, on=True):
        """cudaHostRegister returns cudaErrorMemoryAllocation."""
        self._set("pinning-fails", on)

    def _set_for_gpu(self, gpu, fault, on, node):
        name = f"gpu{gpu}.{fault}"
        if node is not None:
            name += f"@{node}"
        self._set(name, on)

    def _set(self, fault, on, text=""):
        path = self.directory / fault
        if not on:
            path.unlink(missing_ok=True)
            return
        self._write(path, text)
        # The stub has mapped this byte, and looks for faults only once it is set. So the file must never be truncated.
        flag = os.open(self.directory / "has-faults", os.O_WRONLY | os.O_CREAT, 0o600)
        os.write(flag, b"1")
        os.close(flag)

    def _write(self, path, text):
        draft = self.directory / f"draft-{os.getpid()}-{path.name}"
        draft.write_text(text)
        draft.replace(path)

    # ---- the log of calls ---------------------------------------------------------------------------------------

    def calls(self, call, **wanted):
        """Return the calls of one kind that have the `wanted` values, oldest first.

        Each has `pid`, `node`, `gpu` and `thread`, which is the thread's native id. The kinds are:

        - `context`: a process created its context on a GPU.
        - `pin`: cudaHostRegister, with `nbytes` and the result `code`.
        - `unpin`: cudaHostUnregister, with the result `code`.
        - `expand`: an expandable segment took `nbytes` of the GPU's memory.
        - `free`: `torch.cuda.empty_cache` or the end of a communicator gave `nbytes` back to the GPU.
        - `connect`: a rank began to initialise a communicator, with its `rank`, `size` and number of `ports`.
        - `abort`: ncclCommAbort began, with the communicator's `rank` and `size`.
        - `nvml`: a process read NVML's fields, such as the recovery action.
        """
        path = self.directory / "calls"
        if not path.exists():
            return []
        complete_lines = path.read_text().split("\n")[:-1]
        entries = map(json.loads, complete_lines)
        return [entry for entry in entries if entry["call"] == call and wanted.items() <= entry.items()]


def _setting(name, default):
    return int(os.environ.get(f"STUBCUDA_{name}", default))
