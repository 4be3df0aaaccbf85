"""Megatron Bridge's `pretrain()` with the example's tiny GPT. The options are:

checkpoint: fields of that block of the configuration
link: a symbolic link to create, and its target
stream_ends: how often an external loader ends before step 10, as in an outage of its server
watched: a checkpoint. The result then says whether the job has written it.
"""

import perdure.megatron
from perdure.tests.integrations.megatron import bridge_imports  # noqa: F401

# isort: split
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import compare_kit as kit
import torch
from megatron.bridge.data.base import DatasetProvider
from megatron.bridge.training.callbacks import Callback
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.pretrain import pretrain

from perdure.examples.megatron_bridge import tiny_gpt

LENGTH = 16
LAST_STEP = 12
END_OF_STREAM = 10


class Observer(Callback):
    step = 0

    def on_train_step_start(self, context):
        self.step = context.state.train_state.step + 1
        kit.begin_step(self.step)

    def on_train_end(self, context):
        kit.report(context.model[0])


def stream():
    """Yield microbatches that depend only on the step."""
    ends = range(kit.OPTIONS["stream_ends"])
    while not (observer.step == END_OF_STREAM and any(kit.is_first(f"has-ended-{count}") for count in ends)):
        text = torch.randint(255, (2, LENGTH + 1), generator=torch.Generator().manual_seed(observer.step))
        yield {
            "tokens": text[:, :-1].clone(),
            "labels": text[:, 1:].clone(),
            "loss_mask": torch.ones(2, LENGTH),
            "position_ids": torch.arange(LENGTH).repeat(2, 1),
            "attention_mask": torch.ones(2, 1, LENGTH, LENGTH).tril() < 0.5,
        }


@dataclass(kw_only=True)
class Streamed(DatasetProvider):
    seq_length: int = LENGTH
    skip_getting_attention_mask_from_dataset: bool = False

    def build_datasets(self, context):
        return stream(), None, None


def write_times(checkpoint):
    return {path.name: path.stat().st_mtime_ns for path in Path(checkpoint).glob("*.distcp")}


perdure.megatron.enable()
observer = Observer()
config = tiny_gpt()
config.model.num_layers = 1
config.train.train_iters = LAST_STEP
config.train.eval_iters = config.validation.eval_iters = 0
config.optimizer.use_distributed_optimizer = True
config.ddp.use_distributed_optimizer = True
for name, value in ({"save": "save", "load": "save", "save_interval": 5} | kit.OPTIONS.get("checkpoint", {})).items():
    assert hasattr(config.checkpoint, name), name
    setattr(config.checkpoint, name, value)
if "link" in kit.OPTIONS:
    link, target = map(Path, kit.OPTIONS["link"])
    link.parent.mkdir(exist_ok=True)
    with suppress(FileExistsError):
        link.symlink_to(target.absolute())
if "stream_ends" in kit.OPTIONS:
    config.dataset = Streamed(dataloader_type="external", num_workers=0, persistent_workers=False)

watched = kit.OPTIONS.get("watched")
before = watched and write_times(watched)
pretrain(config, forward_step, callbacks=[observer])
if watched:
    assert write_times(watched), f"{watched} has no data"
    kit.report("kept" if write_times(watched) == before else "written")
