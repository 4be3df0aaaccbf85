"""What the training scripts share: the trace, the faults on request, and the parallelism.

Each line of the trace is a `Note` of history.py. A file `orders/PID.KIND` makes that process fail in its next step.
While a file `orders/hold.POINT` exists, the ranks wait after their note of ENTER or END.
"""

import json
import os
import time
import zlib
from contextlib import contextmanager
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

import perdure
from perdure.worker_runtime.rank.rescue.transfers import await_backup

WIDTH = 132
"""Makes one matrix larger than 64 KiB, because perdure saves and rescues such tensors in another way."""


def bits_of(tensors):
    checksum = 0
    for tensor in tensors:
        if isinstance(tensor, DTensor):
            tensor = tensor.to_local()
        checksum = zlib.crc32(tensor.detach().cpu().contiguous().numpy(), checksum)
    return f"{checksum:08x}"


class Trace:
    """The file to which all ranks append their notes. Each note is one write, so a kill cannot tear it."""

    def __init__(self, path):
        self._descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    def note(self, round, point, step, bits=""):
        self.write(f"{round.attempt_id}/{round.index}", round.rank, point, step, bits)

    def write(self, round_name, rank, point, step, bits=""):
        line = [time.time(), round_name, rank, os.environ["PERDURE_NODE"], os.getpid(), point, step, bits]
        os.write(self._descriptor, f"{json.dumps(line)}\n".encode())

    def note_boundaries(self):
        """Note each step boundary, which lies outside the loop's body. `round.steps` pings right after it."""
        ping = perdure.Round.ping

        def noting_ping(round, step):
            await_backup()  # on a GPU, the host runs ahead of the step's end
            self.note(round, "finish", step)
            ping(round, step)

        perdure.Round.ping = noting_ping

    def note_standby(self, round):
        """Note the newest standby checkpoint, unless it has yet to reach the writer."""
        if round.settings.save is None:
            return
        shards = round.checkpointer.saver.standby_shards
        if not shards._pipeline.overlap.is_copying and (kept := shards.kept):
            self.note(round, "standby", kept[-1].step)

    @contextmanager
    def noting_round(self, round):
        """Note from where the round resumes, and when an exception or an interrupt ends it."""
        resumed_step = 0
        if round.resume is not None:
            resumed_step = round.resume.step
        self.note(round, "enter", resumed_step)
        if round.resume is not None and round.resume.writing is not None:
            self.note(round, "unwritten", resumed_step)
        try:
            wait_while_held("enter")
            yield
            wait_while_held("end")
        except BaseException:
            self.note(round, "leave", 0)
            raise


def wait_while_held(point):
    while Path("orders", f"hold.{point}").exists():
        time.sleep(0.05)


def take_order(kind):
    try:
        Path("orders", f"{os.getpid()}.{kind}").unlink()
    except FileNotFoundError:
        return False
    return True


def fail_on_request(device):
    if take_order("raise_error"):
        raise ValueError("an injected error")
    if take_order("hang"):
        while True:
            time.sleep(1)
    if take_order("gpu_error"):
        torch._assert_async(torch.zeros(1, device=device))


def build_model(kind, device, activation):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Dropout(0.1), nn.Linear(WIDTH, WIDTH), activation).to(device)
    if kind == "fsdp":
        return fully_shard(model)
    return nn.parallel.DistributedDataParallel(model)


def join_ranks(round, device_type):
    """Create the process group, and return this rank's device."""
    if device_type == "cpu":
        dist.init_process_group("gloo")
        return torch.device("cpu")
    device = torch.device("cuda", round.local_rank)
    torch.cuda.set_device(device)
    dist.init_process_group("nccl", device_id=device)
    return device


def run_step(round, trace, step, step_s, model, optimizer, batch):
    """Train on one batch, with pauses in which the faults can arrive. Return the loss."""
    trace.note(round, "begin", step, bits_of(model.parameters()))
    time.sleep(0.1 * step_s)
    trace.note_standby(round)
    time.sleep(0.7 * step_s)
    fail_on_request(batch.device)
    optimizer.zero_grad()
    loss = (model(batch) - batch.flip(1)).square().mean()
    loss.backward()
    time.sleep(0.1 * step_s)
    trace.note(round, "update", step)
    optimizer.step()
    time.sleep(0.1 * step_s)
    return loss
