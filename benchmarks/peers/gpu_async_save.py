"""The loop of `gpu.py` with torch's fastest checkpoints, and a resume from the newest complete one.

`async_save` gets a cached, pinned and shared staging buffer, a copy in the background, a cached plan, and a process
that writes.
"""

import shutil
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from gpt import set_up, train_step
from job_kit import OPTIONS, begin
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

SAVE = Path(OPTIONS.blocks["checkpoint"]["save"])
INTERVAL = OPTIONS.blocks["checkpoint"]["save_interval"]


class Checkpoints:
    def __init__(self, model, optimizer):
        self._model = model
        self._optimizer = optimizer
        self._group = dist.new_group(backend="gloo")
        self._stager = DefaultStager(StagingOptions())
        self._stager._state_dict_stager.close = lambda: None  # torch 2.11 would drop the cache after each save
        self._planner = dcp.DefaultSavePlanner(enable_plan_caching=True)
        self._pending = None
        optimizer.register_step_pre_hook(self._await_copy)

    def _await_copy(self, *arguments):
        if self._pending is not None:
            self._pending.staging_completion.result()

    def _state(self):
        return {"model": self._model.state_dict(), "optimizer": self._optimizer.state_dict()["state"]}

    def restore(self):
        """Return the step of the restored checkpoint, or 0."""
        step = max((int(path.parent.name) for path in SAVE.glob("*/.metadata")), default=0)
        if step:
            get_state_dict(self._model, self._optimizer)  # this creates Adam's moments
            dcp.load(self._state(), checkpoint_id=SAVE / str(step), process_group=self._group)
            torch.cuda.synchronize()
        return step

    def save(self, step):
        if self._pending is not None:
            self._pending.upload_completion.result()
        self._pending = dcp.async_save(
            self._state(),
            checkpoint_id=SAVE / str(step),
            process_group=self._group,
            planner=self._planner,
            async_stager=self._stager,
            async_checkpointer_type=AsyncCheckpointerType.PROCESS,
        )
        older = SAVE / str(step - INTERVAL)
        self._pending.upload_completion.add_done_callback(lambda _: shutil.rmtree(older, ignore_errors=True))
        if step == INTERVAL:  # the start of the process that writes is not measured
            self._pending.upload_completion.result()


if __name__ == "__main__":
    begin()
    loader, model, optimizer = set_up()
    checkpoints = Checkpoints(model, optimizer)
    for step, batch in zip(range(checkpoints.restore() + 1, OPTIONS.steps + 1), loader, strict=False):
        train_step(step, batch, model, optimizer)
        if step % INTERVAL == 0:
            checkpoints.save(step)
