"""The training of `goodput.py` under torchrun, with `dcp.async_save` in a thread and reused staging buffers."""

import os
import shutil
import signal
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from events import Events
from goodput_training import Training, parse_options
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, set_optimizer_state_dict

STAGING = StagingOptions(
    use_pinned_memory=False, use_shared_memory=False, use_async_staging=False, use_non_blocking_copy=False
)


def state_of(training: Training) -> dict[str, Any]:
    optimizer = get_optimizer_state_dict(training.model, training.optimizer)
    return {"model": training.model.state_dict(), "optimizer": optimizer, f"rng{training.rank}": torch.get_rng_state()}


def complete_steps(folder: Path) -> list[int]:
    return sorted(int(metadata.parent.name) for metadata in folder.glob("*/.metadata"))


def restore(training: Training, folder: Path) -> int:
    if not (steps := complete_steps(folder)):
        return 0
    state = state_of(training)
    dcp.load(state, checkpoint_id=folder / str(steps[-1]))
    set_optimizer_state_dict(training.model, training.optimizer, state["optimizer"])
    torch.set_rng_state(state[f"rng{training.rank}"])
    return steps[-1]


def delete_old(folder: Path) -> None:
    for step in complete_steps(folder)[:-1]:
        shutil.rmtree(folder / str(step))


def main() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a forked trainer inherits torchrun's handler, which exits slowly
    options = parse_options()
    folder: Path = options.checkpoints
    training = Training(options, Events(options.events), int(os.environ["RANK"]))
    dist.init_process_group("gloo")
    group = dist.new_group(backend="gloo")  # the writer thread's collectives must not mix with DDP's
    training.build()
    stager = DefaultStager(STAGING)
    written: Future[Any] | None = None
    for step in training.steps_after(restore(training, folder)):
        training.forward().backward()
        training.optimizer.step()
        training.finished(step)
        if step % options.interval == 0:
            if written is not None:
                written.result()
            target = folder / str(step)
            written = dcp.async_save(state_of(training), checkpoint_id=target, process_group=group, async_stager=stager)
            if training.rank == 0:
                written.add_done_callback(lambda _: delete_old(folder))
    if written is not None:
        written.result()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
