"""The training of `goodput.py` under torchrun, with lm-resiliency's in-memory checkpoints.

Each rank replicates its checkpoint to the other. After a fault, the survivor writes both copies to the directory.
"""

import os
import signal
import sys

import torch
import torch.distributed as dist
from events import Events
from goodput_training import Training, parse_options
from lm_resiliency import InMemoryCkptConfig, enable_resiliency
from lm_resiliency.checkpointing import manager

# After a kill during a replication, the survivor would wait 10 s for the dead rank before it flushes.
manager._FLUSH_REPLICATION_TIMEOUT_S = 0.1
# If Megatron is installed, each process would spend 3 s importing it for its first checkpoint.
sys.modules["megatron"] = None  # type: ignore[assignment]


def main() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a forked trainer inherits torchrun's handler, which exits slowly
    options = parse_options()
    training = Training(options, Events(options.events), int(os.environ["RANK"]))
    dist.init_process_group("gloo")
    training.build()
    config = InMemoryCkptConfig(
        replication_jump=1, disk_flush_interval=0, disk_folder=str(options.checkpoints), run_id="run", pin_memory=False
    )
    resiliency = enable_resiliency(
        training.model,
        training.optimizer,
        interval=options.interval,
        enable_detection=False,  # the replay of layers finds silent corruption, which this benchmark does not inject
        checkpoint=config,
        group=dist.group.WORLD,
        device=torch.device("cpu"),
    )
    try:
        for step in training.steps_after(resiliency.step_count):
            training.forward().backward()
            training.optimizer.step()
            training.finished(step)
    except RuntimeError:  # the other rank is gone
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # torchrun's signal would start the same flush again
        resiliency.flush_for_restart()
        os._exit(1)
    resiliency.close()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
