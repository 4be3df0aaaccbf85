"""A simulated NCCL communicator. Ranks exchange tensors through files in the machine's directory.

Rules (NCCL 2.30: src/init.cc and docs/userguide/source/usage/communicators.rst):
1. Connecting waits for all ranks.
2. A collective is a kernel that waits for its peers and does not notice their death. It ends by an abort of its
   own rank's communicator. Its outputs then hold garbage, and the kernels behind it run.
3. A network failure is an asynchronous error, which the host has to ask for. The kernel keeps waiting.
4. An abort waits until every CUDA graph that uses the communicator is destroyed (`commDestroySync`).
5. Two ranks of one communicator on the same GPU are an error. The simulator compares GPUs by node name and index.
6. An aborted kernel stops waiting but still signals its peers, which may then finish with garbage and without an error
   (src/device/prims_simple.h). See `Machine.abort_releases_peers`.
7. An abort may wait for the node's other ranks (src/proxy.cc, `ncclProxyService`). See `Machine.abort_waits_for_peers`.
"""

import os
import pickle
import weakref
from collections import Counter

import torch
import torch.distributed as dist

from .runtime import Deaf, machine, poll

GARBAGE = 77


def failure(result, text):
    """Return the exception of torch for an error of NCCL (torch/csrc/distributed/c10d/NCCLUtils.hpp)."""
    return dist.DistBackendError(f"NCCL error in: NCCLUtils.cpp, NCCL version 2.30.0\n{result}: {text}")


class Communicator:
    """One rank's end. name: stands for the ncclUniqueId."""

    def __init__(self, name, rank, size, context):
        self.rank, self.size, self.context = rank, size, context
        self.directory = machine.directory / name
        self.directory.mkdir(exist_ok=True)
        self.aborted = False
        self._local_pids = []
        self.graphs = weakref.WeakSet()
        self._sent, self._received = Counter(), Counter()

    @property
    def broken(self):
        return os.access(f"{self.directory}/broken", os.F_OK)

    def connect(self):
        machine.record("connect", gpu=self.context.gpu)
        here = (os.environ.get("PERDURE_NODE"), self.context.gpu)
        with Deaf():
            ranks = self.exchange(dict.fromkeys(range(self.size), (here, os.getpid())), range(self.size))
        self._local_pids = [pid for (node, _), pid in ranks if node == here[0]]
        if len({place for place, _ in ranks}) < self.size:
            raise failure("ncclInvalidUsage", "This usually reflects invalid usage.\nDuplicate GPU detected")

    def abort(self):
        machine.record("abort", gpu=self.context.gpu)
        with Deaf():
            poll(lambda: not machine.has(f"abort-hangs-{self.context.gpu}"))
            self.aborted = True
            poll(lambda: not self.graphs)
            (self.directory / f"aborted-{os.getpid()}").touch()
            poll(lambda: not machine.has("abort-waits-for-peers") or all(map(self._has_left, self._local_pids)))

    def _has_left(self, pid):
        return (self.directory / f"aborted-{pid}").exists() or not os.path.exists(f"/proc/{pid}/exe")

    def exchange(self, outgoing, sources, channel="all"):
        """Send values by rank, and return those of `sources`; None after an abort."""
        self._sent[channel] += 1
        skipped = self.directory / f"skipped-{self._sent[channel]}"
        spreads = channel == "all" and machine.has("abort-releases-peers")
        received = self._transfer(outgoing, sources, channel, lambda: self.aborted or (spreads and skipped.exists()))
        if received is None and spreads:
            skipped.touch()
        return received

    def _transfer(self, outgoing, sources, channel, is_aborted):
        if is_aborted():
            return None
        for peer, value in outgoing.items():
            self._sent[channel, peer] += 1
            path = f"{self.directory}/{channel}-{self.rank}-{peer}-{self._sent[channel, peer]}"
            with open(f"{path}.part", "wb") as file:
                pickle.dump(value, file)
            os.rename(f"{path}.part", path)
        self._received.update((channel, peer) for peer in sources)
        paths = [f"{self.directory}/{channel}-{peer}-{self.rank}-{self._received[channel, peer]}" for peer in sources]
        poll(lambda: is_aborted() or (all(os.access(path, os.F_OK) for path in paths) and not self.broken))
        return None if is_aborted() else [*map(_take, paths)]

    def run(self, outgoing, sources, outputs, combine, channel):
        """The kernel of one operation.

        Args:
            outgoing: a list of tensors for each rank that gets any.
            sources: the ranks to receive from.
            outputs: the tensors to write.
            combine: makes their values from the lists of `sources`.
            channel: operations on one channel are matched in order.
        """
        received = self.exchange({peer: [*map(_pack, each)] for peer, each in outgoing.items()}, sources, channel)
        if received is None:
            for output in outputs:
                output.fill_(GARBAGE)
            return
        values = combine([[*map(_unpack, each)] for each in received]) if outputs else []
        for output, value in zip(outputs, values, strict=True):
            output.copy_(value.reshape(output.shape))


def _take(path):
    with open(path, "rb") as file:
        value = pickle.load(file)
    os.unlink(path)
    return value


def _pack(tensor):
    flat = tensor.reshape(-1).clone(memory_format=torch.contiguous_format)
    return tensor.dtype, torch._C.TensorBase.numpy(flat.view(torch.uint8)).tobytes()


def _unpack(packed):
    dtype, data = packed
    return torch.frombuffer(bytearray(data), dtype=dtype) if data else torch.empty(0, dtype=dtype)
