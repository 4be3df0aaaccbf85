"""The `script` of the options, with a neighbour who fills the file system of `save` and frees it again.

The option `save` names that directory, if it is not `checkpoints`. The faults are:

fill, free: before the step, and after the pending saves have ended.
await_key: wait until `save` has the key with which a later job trusts the local checkpoints.
empty_progress: empty the progress log, so that its next line needs a new block.
fill_inodes: use up the inodes too, until `free`, so that no file or directory can be created.
fill_but_little: like `fill`, but the small files of a checkpoint still fit.
block_write: keep the worker from finishing the step's save.
break_shard: rank 0 cannot write its shard of the step, until the failed checkpoint has been deleted.
break_tail: after the shards of the step's save, rank 0 cannot write Megatron's configuration.
read_only: the rank's node, which has a mount namespace of its own, remounts `save` read-only.
"""

import gc
import itertools
import json
import os
import runpy
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.integrations.megatron.checkpoints.megatron_writer.worker_watch import QUEUE_MODULES
from perdure.tests.integrations.megatron import tiny_bridge

# isort: split
import torch


def fill(other, room):
    other.parent.mkdir(parents=True, exist_ok=True)
    other.unlink(missing_ok=True)
    disk = os.statvfs(other.parent)
    with suppress(OSError):  # the job's logs may take a page meanwhile
        other.write_bytes(bytes(disk.f_bavail * disk.f_frsize - room))


def fill_inodes(other):
    with suppress(OSError):
        for number in itertools.count():
            other.with_suffix(f".{number}").touch()


def free(other):
    for path in other.parent.glob(f"{other.name}*"):
        path.unlink()


def finish_saves():
    for name in QUEUE_MODULES:
        kind = getattr(sys.modules.get(name), "AsyncCallsQueue", None)
        for queue in [each for each in gc.get_objects() if type(each) is kind and each.async_calls]:
            queue.maybe_finalize_async_calls(blocking=True)


def with_neighbour(on_train_step_start, save):
    other = save / "other"

    def before_step(self, context):
        step = context.state.train_state.step + 1
        if any(fault.startswith(("fill", "free")) and fault.endswith(f":{step}") for fault in self.faults):
            finish_saves()
        if self.is_due("await_key", step):
            tiny_bridge.wait_for(lambda: any(Path("checkpoints").glob(".perdure-key-*")))
        if self.is_due("empty_progress", step):
            (save / "progress.txt").write_text("")
        if self.is_due("fill", step):
            fill(other, 0)
        if self.is_due("fill_inodes", step):
            fill_inodes(other)
        if self.is_due("fill_but_little", step):
            fill(other, 40_000)
        if self.is_due("free", step):
            free(other)
        if self.is_due("block_write", step):
            checkpoint = Path(f"checkpoints/iter_{step:07d}")
            checkpoint.mkdir(parents=True, exist_ok=True)
            os.mkfifo(checkpoint / f"__{os.environ['RANK']}_0.distcp")
        if self.is_due("break_shard", step):
            checkpoint = Path(f"checkpoints/iter_{step:07d}")
            checkpoint.mkdir(parents=True, exist_ok=True)
            (checkpoint / "__0_0.distcp").symlink_to("/dev/full")
        if self.is_due("break_tail", step):
            checkpoint = Path(f"checkpoints/iter_{step:07d}")
            checkpoint.mkdir(parents=True, exist_ok=True)
            (checkpoint / "train_state.pt").symlink_to("/dev/full")
        if self.is_due("read_only", step):
            remount = ["mount", "-o", "remount,bind,ro", "checkpoints"]
            tiny_bridge.wait_for(lambda: subprocess.run(remount).returncode == 0)  # a file may be open for writing
        torch.distributed.barrier()
        on_train_step_start(self, context)

    return before_step


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    save = Path(given.pop("save", "checkpoints"))
    tiny_bridge.Faults.on_train_step_start = with_neighbour(tiny_bridge.Faults.on_train_step_start, save)
    script = Path(__file__).with_name(given.pop("script"))
    sys.argv[1] = json.dumps(given)
    runpy.run_path(str(script), run_name="__main__")
