"""torchtitan's own `main` in version 0.2, with a tiny Llama, FSDP2 and gradient accumulation."""

import os
import random

import numpy as np
import torch
from framework_kit import OPTIONS, SAVE_EVERY, STEPS, begin_round, enter_directory, finish, noise, reach
from torch.distributed.checkpoint import FileSystemWriter
from torchtitan import train

import perdure
from perdure.tests.faults.frameworks import tiny_torchtitan


class Trainer(train.Trainer):
    current = 0

    def __init__(self, config):
        begin_round()
        super().__init__(config)

    def forward_backward_step(self, **batch):
        if Trainer.current != self.step:
            Trainer.current = self.step
            noise()
            reach("step", self.step)
            if self.step == OPTIONS.get("bad_step"):
                self.model_parts[0].tok_embeddings.weight.detach().fill_(float("nan"))
        with open(f"samples-{os.environ['RANK']}", "a") as file:
            print([self.step, 0, batch["labels"].tolist()], file=file)
        return super().forward_backward_step(**batch)

    def train(self):
        Trainer.current = 0
        validate = self.validator.validate
        self.validator.validate = lambda *args: (reach("evaluation", self.step), validate(*args))
        super().train()
        reach("end", 0)
        finish(torch.nn.ModuleList(self.model_parts), self.step, self.ntokens_seen)


commit = FileSystemWriter.finish
FileSystemWriter.finish = lambda *args, **kwargs: (reach("save", Trainer.current), commit(*args, **kwargs))[1]
main = perdure.torchtitan.resilient(train.main)
enter_directory()
tiny_torchtitan.configure(
    "--debug.deterministic",
    *(f"--training.steps={STEPS}", f"--training.global_batch_size={4 * int(os.environ['WORLD_SIZE'])}"),
    *("--checkpoint.enable", f"--checkpoint.interval={SAVE_EVERY}", "--checkpoint.folder=out"),
    *("--validation.enable", "--validation.dataset=words", "--validation.freq=6", "--validation.steps=1"),
    *("--validation.seq_len=16", "--validation.local_batch_size=2", *OPTIONS.get("args", ())),
    layers=1,
)
random.seed(0)
np.random.seed(0)
main(Trainer)
