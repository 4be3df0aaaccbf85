"""A Hydra app that does not know its launcher. Its Trainer writes to Hydra's directory, and reports to trackers."""

import os

import hydra
import torch
from framework_kit import OPTIONS, finish, reach
from hydra.core.hydra_config import HydraConfig
from omegaconf import OmegaConf
from transformers import Trainer, TrainerCallback, TrainingArguments, set_seed

OmegaConf.register_new_resolver("twice", lambda value: 2 * value)


class Network(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(torch.nn.functional.dropout(x, 0.2)).square().mean()}


# A restart must not apply this patch of a library's model a second time.
torch.nn.Linear.forward = lambda self, x, original=torch.nn.Linear.forward: original(self, x) / 2


class Faults(TrainerCallback):
    def on_pre_optimizer_step(self, args, state, control, **_):
        reach("step", state.global_step + 1)


@hydra.main(version_base=None)
def main(config):
    set_seed(0)
    trackers = OPTIONS["trackers"] if "SCRIPT_DIRECTORY" in os.environ else "none"
    options = {"use_cpu": True, "logging_steps": 1, "report_to": trackers, "disable_tqdm": True}
    arguments = TrainingArguments(HydraConfig.get().runtime.output_dir, max_steps=config.steps, **options)
    rows = [{"x": each} for each in torch.randn(256, 4)]
    trainer = Trainer(Network(4, 4), arguments, train_dataset=rows, callbacks=[Faults])
    trainer.train()
    finish(trainer.model)


if __name__ == "__main__":
    os.chdir(os.environ.get("SCRIPT_DIRECTORY", "."))
    main()
