"""The trainer of recovery_time.py for Megatron Bridge, with the tiny GPT of fault_mix.py."""

import argparse

import bridge_stand_ins  # noqa: F401

# isort: split
import torch
from fault_mix_bridge import configuration
from megatron.bridge.training.callbacks import Callback
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.pretrain import pretrain
from megatron.core.datasets.gpt_dataset import MockGPTLowLevelDataset
from recovery_steps import ENDLESS, Steps


class Reporter(Callback):
    def __init__(self) -> None:
        self._steps = Steps()
        self._step = 0

    def on_train_step_start(self, context) -> None:
        self._step = context.state.train_state.step + 1
        self._steps.begin(self._step)

    def on_train_step_end(self, context) -> None:
        torch.cuda.synchronize()
        self._steps.end(self._step)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--save-every-step", action="store_true")
    config = configuration(ENDLESS)
    if parser.parse_args().save_every_step:
        config.checkpoint.save_interval = 1
        config.checkpoint.async_save = False
    MockGPTLowLevelDataset.size = 60  # 100,000 documents take seconds to draw
    pretrain(config, forward_step, callbacks=[Reporter()])


if __name__ == "__main__":
    main()
