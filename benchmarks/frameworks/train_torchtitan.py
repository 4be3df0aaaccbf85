"""A small Llama under torchtitan, with FSDP2. A shim makes torchtitan run on CPUs."""

import os

import steps
import torchtitan_for_cpu

# isort: split
from torchtitan import train

import perdure


class Trainer(train.Trainer):
    def train_step(self, *args):
        super().train_step(*args)
        steps.finished(self.step)


main = perdure.torchtitan.resilient(train.main)
os.chdir(steps.FOLDER)
options = [f"--training.steps={steps.FOREVER}", "--training.seq_len=64", "--training.local_batch_size=8"]
options += ["--checkpoint.enable", f"--checkpoint.interval={steps.SAVE_EVERY}", "--checkpoint.keep_latest_k=2"]
torchtitan_for_cpu.configure(*options, width=128)
main(Trainer)
