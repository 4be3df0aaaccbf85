"""The trainer of fault_mix.py for Megatron Bridge: a tiny GPT with bf16 and the distributed optimizer."""

import os

from perdure.tests.integrations.megatron import bridge_imports  # noqa: F401

# isort: split
from fault_mix_injection import Injector, parse_arguments
from megatron.bridge.recipes.common import _pretrain_common
from megatron.bridge.training.callbacks import Callback
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.pretrain import pretrain
from megatron.core.datasets.gpt_dataset import MockGPTLowLevelDataset

from perdure.examples.megatron_bridge import tiny_gpt


class Faults(Callback):
    def __init__(self, injector: Injector) -> None:
        self._injector = injector
        self._step = 0

    def on_train_step_start(self, context) -> None:
        self._step = context.state.train_state.step + 1
        self._injector.begin_step(self._step)
        self._injector.before_backward(self._step)

    def on_train_step_end(self, context) -> None:
        self._injector.after_update(self._step)

    def on_train_end(self, context) -> None:
        self._injector.end(context.model[0].parameters())


def configuration(steps: int):
    """Return the base of Bridge's recipes, with a tiny model and mock data."""
    config = _pretrain_common()
    tiny = tiny_gpt()
    config.model = tiny.model
    config.model.num_layers = 1
    config.tokenizer = tiny.tokenizer
    config.dataset.seq_length = config.model.seq_length
    config.dataset.split = "1,1,1"
    config.dataset.num_workers = 0
    config.dataset.persistent_workers = False
    config.dataset.skip_getting_attention_mask_from_dataset = False
    config.train.train_iters = steps
    config.train.global_batch_size = config.train.micro_batch_size * int(os.environ["WORLD_SIZE"])
    config.scheduler.lr_warmup_iters = 2
    config.validation.eval_iters = 0
    config.logger.tensorboard_dir = None
    config.checkpoint.save = "save"
    config.checkpoint.load = "save"
    config.checkpoint.save_interval = 500
    config.checkpoint.most_recent_k = 3
    return config


def main() -> None:
    options = parse_arguments()
    MockGPTLowLevelDataset.size = 60  # 100,000 documents take seconds to draw
    pretrain(configuration(options.steps), forward_step, callbacks=[Faults(Injector(options))])


if __name__ == "__main__":
    main()
