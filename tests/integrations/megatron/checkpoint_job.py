"""tiny_bridge.py with faults and reports that concern checkpoints. `stages` lists the options of several trainings."""

import hashlib
import json
import os
import signal
import sys
from pathlib import Path

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.checkpoint_io.saving import overlap, writer_client
from perdure.checkpoint_io.saving.writer_client import Writer
from perdure.tests.integrations.megatron import bridge_imports, tiny_bridge

# isort: split
import torch
from megatron.bridge.training.callbacks import Callback
from megatron.bridge.training.checkpointing import save_checkpoint
from megatron.core.optimizer import distrib_optimizer
from megatron.core.tensor_parallel import ColumnParallelLinear


def fail(*arguments):
    raise RuntimeError("on purpose")


def fused_step(self):
    """Like FusedAdam, count the steps in each group with parameters, and leave the version counters alone."""
    for group in (each for each in self.param_groups if each["params"]):
        step = group["step"] = group.get("step", 0) + 1
        for each in group["params"]:
            first, second = (
                self.state[each].setdefault(name, torch.zeros_like(each)).data for name in ("exp_avg", "exp_avg_sq")
            )
            scale = (second.lerp_(each.grad**2, 0.05) / (1 - 0.95**step)).sqrt() + 1e-8
            each.data.sub_(group["lr"] * first.lerp_(each.grad, 0.1) / (1 - 0.9**step) / scale)


def imitate_transformer_engine():
    """Give the optimizer's state and the layers' extra state the structure that Transformer Engine gives them."""
    distrib_optimizer.HAVE_APEX_OR_TE = distrib_optimizer.USING_TE_OPTIMIZER = True
    bridge_imports.Distributed.state_dict = bridge_imports.real_state_dict
    bridge_imports.Distributed.load_state_dict = bridge_imports.real_load_state_dict
    for kind in (torch.optim.Adam, torch.optim.AdamW):
        kind.step, kind.__setstate__ = fused_step, torch.optim.Optimizer.__setstate__
    ColumnParallelLinear.get_extra_state = lambda self: torch.empty(0, dtype=torch.uint8)
    ColumnParallelLinear.get_extra_state.__module__ = "transformer_engine.pytorch.module.base"


def overlap_small_copies():
    """Copy this small model's state during the next step, like a large one, and report the outcome of each copy."""
    start = overlap.Overlap.start

    def start_and_report(self, copy, then):
        def report(failure):
            with open("reports.jsonl", "a") as file:
                file.write(json.dumps({"word": "overlapped", "has_failed": bool(failure)}) + "\n")
            then(failure)

        start(self, copy, report)

    overlap.LEAST_BYTES = 1024
    overlap.Overlap.start = start_and_report


def kill_writer_in_save(step):
    write = Writer.write

    def write_and_kill(self, order):
        if order.save.step != step:
            write(self, order)
            return
        Writer.write = write
        pid = self._current_child().pid
        os.kill(pid, signal.SIGSTOP)
        write(self, order)
        os.kill(pid, signal.SIGKILL)

    Writer.write = write_and_kill
    writer_client.MAX_WRITERS = 1  # so that the save fails


class Checkpoints(Callback):
    def __init__(self, faults):
        self.is_due = tiny_bridge.Faults(faults).is_due

    def report(self, word, **facts):
        with open("reports.jsonl", "a") as file:
            file.write(json.dumps({"word": word, "rank": torch.distributed.get_rank(), **facts}) + "\n")

    def on_eval_end(self, context):
        if self.is_due("export", context.state.train_state.step):
            config = context.state.cfg.checkpoint
            own, config.save = config.save, "best"
            save_checkpoint(context.state, context.model, None, None, 0)
            config.save = own

    def on_train_end(self, context):
        counters = {name: float(each) for name, each in context.state.train_state.state_dict().items()}
        routers = ("expert_bias", "qb_beta")
        buffers = [each.tolist() for name, each in context.model[0].named_buffers() if name.endswith(routers)]
        values = torch.cat([each.detach().float().flatten() for chunk in context.model for each in chunk.parameters()])
        digest = hashlib.sha256(values.cpu().numpy()).hexdigest()
        self.report("rest", counters=counters, buffers=buffers, all_chunks=digest)

    def on_train_step_start(self, context):
        step = context.state.train_state.step + 1
        if self.is_due("raise_in_first_layer", step):
            layer = next(each for name, each in context.model[0].named_modules() if name.endswith("layers.0"))
            layer.register_forward_hook(fail)
        if self.is_due("raise_after_backward", step):
            context.optimizer.step = fail
        if self.is_due("unsavable", step):
            state_dict = context.scheduler.state_dict
            context.scheduler.state_dict = lambda: state_dict() | {"notes": {torch.zeros(1)}}
        if self.is_due("kill_writer_in_save", step):
            kill_writer_in_save(step)
        if self.is_due("raise_once_saved", step):
            tiny_bridge.wait_for_local_save(step - 1)
            fail()


class Saves(Checkpoints):
    def on_checkpoint_save(self, context):
        tracker = Path(context.state.cfg.checkpoint.save, "latest_checkpointed_iteration.txt")
        self.report("saved", tracked=int(tracker.read_text()) if tracker.exists() else None)


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    callback = Saves if given.pop("reports_saves", False) else Checkpoints
    if given.pop("fused", False):
        imitate_transformer_engine()
    if given.pop("overlaps_copies", False):
        overlap_small_copies()
    for stage in given.pop("stages", [{}]):
        tiny_bridge.main(given | stage, [callback((given | stage)["faults"])])
