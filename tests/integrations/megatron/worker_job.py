"""tiny_bridge.py, or tiny_megatron_lm.py if there are `arguments`, with faults of Megatron's save workers.

kill_worker, kill_manager: kill the worker, or the process that passes its results on, before the step.
kill_in_copy: kill the worker while the rank waits for it to copy the state of the step's save.
fill_shared_memory: let the rank find no room in /dev/shm for the tensors that it sends to the worker.
block_write: keep the worker from finishing the step's save.
"""

import json
import multiprocessing
import os
import runpy
import signal
import sys
from multiprocessing.queues import JoinableQueue
from pathlib import Path

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.tests.integrations.megatron import tiny_bridge

# isort: split
import torch


def child(kind):
    (found,) = [each for each in multiprocessing.active_children() if kind in each.name]
    return found


def kill(process):
    process.kill()
    process.join()


def kill_at_next_request(worker):
    put = JoinableQueue.put

    def put_and_kill(channel, *arguments):
        JoinableQueue.put = put
        put(channel, *arguments)
        worker.kill()

    os.kill(worker.pid, signal.SIGSTOP)
    JoinableQueue.put = put_and_kill


def refuse_sharing(*arguments):
    raise RuntimeError("unable to allocate shared memory(shm) for file </torch_1>: No space left on device (28)")


class WorkerFaults(tiny_bridge.Faults):
    def disturb_forward(self, context, step):
        if self.is_due("kill_worker", step):
            kill(child("Process"))
        if self.is_due("kill_manager", step):
            kill(child("Manager"))
        if self.is_due("kill_in_copy", step):
            kill_at_next_request(child("Process"))
        if self.is_due("fill_shared_memory", step):
            torch.UntypedStorage._share_fd_cpu_ = refuse_sharing
            torch.UntypedStorage._share_cuda_ = refuse_sharing
        if self.is_due("block_write", step):
            checkpoint = Path(f"checkpoints/iter_{step:07d}")
            checkpoint.mkdir(parents=True, exist_ok=True)
            os.mkfifo(checkpoint / f"__{os.environ['RANK']}_0.distcp")


if __name__ == "__main__":
    tiny_bridge.Faults = WorkerFaults
    given = json.loads(sys.argv[1])
    if "arguments" in given:
        runpy.run_path(str(Path(__file__).with_name("tiny_megatron_lm.py")), run_name="__main__")
    else:
        tiny_bridge.main(given)
