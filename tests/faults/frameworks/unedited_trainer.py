"""A script for Hugging Face's `Trainer`, a subclass, DeepSpeed or GRPO, with no code for fault tolerance."""

import json
import os
import shutil
from pathlib import Path

import torch
import transformers
from framework_kit import enter_directory, reach
from transformers.trainer_utils import get_last_checkpoint

OPTIONS = json.loads(os.environ["SCRIPT_OPTIONS"])
ARGS = {"max_steps": 14, "per_device_train_batch_size": 2, "learning_rate": 0.01, "optim": "adamw_torch"}
ARGS |= {"disable_tqdm": True, "report_to": "none", **OPTIONS.get("args", {})}


class Net(torch.nn.Linear):
    def forward(self, x, return_loss=True):
        return {"loss": super().forward(torch.dropout(x, 0.2, self.training)).square().mean()}


class Large(Net):
    """Runs out of memory in the sixth step, unless its batches have become smaller."""

    calls = 0

    def forward(self, x, return_loss=True):
        self.calls += 1
        if self.calls >= 6 and len(x) == ARGS["per_device_train_batch_size"]:
            raise RuntimeError("CUDA out of memory.")
        return super().forward(x, return_loss)


class Annealing(transformers.Trainer):
    """Stores a value of its own in the checkpoints, as subclasses usually do."""

    factor = 1.0

    def compute_loss(self, *args, **kwargs):
        result = super().compute_loss(*args, **kwargs)
        if not self.model.training:
            return result
        self.factor *= 0.9
        return self.factor * result

    def _save_checkpoint(self, model, trial):
        super()._save_checkpoint(model, trial)
        reach("save", self.state.global_step)
        if self.args.should_save:
            Path(self.args.output_dir, f"checkpoint-{self.state.global_step}", "factor").write_text(repr(self.factor))

    def train(self, resume_from_checkpoint=None):
        if resume_from_checkpoint:
            self.factor = float(Path(resume_from_checkpoint, "factor").read_text())
        return super().train(resume_from_checkpoint)


class TimeLimit(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step == OPTIONS.get("limit"):
            control.should_training_stop = control.should_save = True


def deepspeed_arguments(stage):
    import accelerate
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it would have to be compiled
    os.environ["ACCELERATE_USE_DEEPSPEED"] = "true"  # use_cpu would turn DeepSpeed off
    accelerate.PartialState(backend="gloo")
    zero = {"stage": stage, "reduce_bucket_size": 10_000, "allgather_bucket_size": 10_000}
    config = {"train_micro_batch_size_per_gpu": "auto", "zero_optimization": zero}
    return {"deepspeed": config, "accelerator_config": {"use_configured_state": True}}


def grpo_trainer():
    import datasets
    import trl

    def ones(completions, **kwargs):
        return [float(text.count("1")) for text in completions]

    args = trl.GRPOConfig("out", use_cpu=True, bf16=False, num_generations=2, max_completion_length=5, **ARGS)
    prompts = datasets.Dataset.from_dict({"prompt": [f"<{number}> <3>" for number in range(4, 32)]})
    return trl.GRPOTrainer(OPTIONS["model"], ones, args, prompts.select(range(OPTIONS.get("prompts", len(prompts)))))


def plain_trainer(directory="out"):
    """An epoch has 6 steps."""
    device = deepspeed_arguments(OPTIONS["zero"]) if "zero" in OPTIONS else {"use_cpu": True}
    args = transformers.TrainingArguments(directory, **device, **ARGS)
    kind, rows = Annealing if OPTIONS.get("subclass") else transformers.Trainer, [{"x": x} for x in torch.randn(24, 4)]
    callbacks = [transformers.EarlyStoppingCallback(OPTIONS["patience"])] if "patience" in OPTIONS else []
    model = Large(4, 4) if args.auto_find_batch_size else Net(4, 4)
    return kind(model, args, train_dataset=rows, eval_dataset=rows[:4], callbacks=[TimeLimit, *callbacks])


def train_unfinished_folds():
    for fold in range(2):
        transformers.set_seed(fold)
        trainer, done = plain_trainer(OPTIONS["folds"].format(fold)), Path(f"done{fold}")
        if not done.exists():
            reach("fold", fold)
            trainer.train(get_last_checkpoint("out") if OPTIONS.get("resumes") else None)
            reach("trained", fold)
            done.touch()


def check_directory():
    """The check of the examples of transformers 4, or a stricter one."""
    enter_directory()
    last = get_last_checkpoint("out") if os.path.isdir("out") else None
    if last is None and os.path.isdir("out") and os.listdir("out"):
        raise ValueError("use another directory")
    os.makedirs("out", exist_ok=OPTIONS["checks"] != "strictly")
    Path("out/log.txt").touch()
    return last


transformers.set_seed(0)
found = check_directory() if "checks" in OPTIONS else None
if OPTIONS.get("folds"):
    raise SystemExit(train_unfinished_folds())
trainer = grpo_trainer() if "model" in OPTIONS else plain_trainer()
if OPTIONS.get("overwrites"):
    shutil.rmtree("out")
if OPTIONS.get("tries"):
    try:
        trainer.train(resume_from_checkpoint=True)
    except ValueError as error:
        if "No valid checkpoint" not in str(error):
            raise
        trainer.train()
else:
    trainer.train(get_last_checkpoint("out") if OPTIONS.get("resumes") else found)
