"""A tiny GPT-2 with dropout and a random collator, trained by Hugging Face's `Trainer`. An epoch has 6 steps."""

import itertools
import os
from pathlib import Path

import torch
import transformers
from framework_kit import OPTIONS, SAVE_EVERY, STEPS, die_in_torch_save, enter_directory, finish, noise, reach
from transformers.trainer_utils import get_last_checkpoint

import perdure


class Faults(transformers.TrainerCallback):
    step = 0

    def on_pre_optimizer_step(self, args, state, control, **kwargs):
        Faults.step = state.global_step + 1
        reach("step", Faults.step)

    def on_prediction_step(self, args, state, control, **kwargs):
        reach("evaluation", state.global_step)


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


def collate(rows):
    tokens = torch.stack([row["input_ids"] for row in rows])
    if not OPTIONS.get("stream") and tokens.shape[1] == 8:  # not for the evaluation
        tokens[:, int(8 * noise())] = 0
    return {"input_ids": tokens, "labels": tokens}


def build_model():
    if OPTIONS.get("fsdp"):
        from transformers.distributed import DistributedConfig

        sharded = DistributedConfig(fsdp_size=int(os.environ["WORLD_SIZE"]))
        size = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
        config = transformers.LlamaConfig(vocab_size=64, attention_dropout=0.1, **size)
        folder = f"pretrained-{os.getpid()}"
        model = transformers.LlamaForCausalLM(config)
        config.save_pretrained(folder)
        torch.save(model.state_dict(), f"{folder}/pytorch_model.bin")
        return transformers.LlamaForCausalLM.from_pretrained(folder, distributed_config=sharded)
    size = {"vocab_size": 64, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2}
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(bos_token_id=0, eos_token_id=0, **size))
    if OPTIONS.get("hidden_counter"):
        calls = itertools.count(1)
        model.lm_head.register_forward_hook(lambda module, inputs, output: output / next(calls))
    if OPTIONS.get("scale_file"):
        scale = float(Path("scale.txt").read_text())
        model.lm_head.register_forward_hook(lambda module, inputs, output: output * scale)
    if OPTIONS.get("lora"):
        import peft

        model = peft.get_peft_model(model, peft.LoraConfig(target_modules=["c_attn"], fan_in_fan_out=True))
        if OPTIONS["lora"] == "renamed":  # as many scripts for LoRA do, so that the trainer saves only the adapter
            state_dict = model.state_dict
            model.state_dict = lambda *_, **__: peft.get_peft_model_state_dict(model, state_dict())
    return model


def build_tokenizer():
    if not OPTIONS.get("tokenizer"):
        return None
    tokenizer = transformers.GPT2Tokenizer(vocab={"<|endoftext|>": 0, "a": 1, "b": 2, "c": 3}, merges=[])
    tokenizer.chat_template = {"default": "a", "tools": "b"}  # the second is saved in a subdirectory
    return tokenizer


@perdure.huggingface.resilient
def main():
    enter_directory()
    rows = [{"input_ids": row} for row in torch.randint(64, (22 * int(os.environ["WORLD_SIZE"]), 8))]
    options = {
        "max_steps": STEPS,
        "per_device_train_batch_size": 2,
        "gradient_accumulation_steps": 2,
        "learning_rate": 0.01,
        "eval_strategy": "epoch",
        "eval_on_start": True,
        "logging_steps": 7,
        "save_steps": SAVE_EVERY,
        "save_total_limit": 2,
        "ddp_find_unused_parameters": False,
        "disable_tqdm": True,
    }
    model = build_model()
    args = transformers.TrainingArguments("out", use_cpu=True, ddp_backend="gloo", **options | OPTIONS.get("args", {}))
    patience = OPTIONS.get("patience")
    trainer = transformers.Trainer(
        model,
        args,
        collate,
        Stream(rows) if OPTIONS.get("stream") else rows,
        [{"input_ids": row["input_ids"][:7]} for row in rows[:6]],
        callbacks=[Faults(), *([transformers.EarlyStoppingCallback(patience, 10.0)] if patience else [])],
        processing_class=build_tokenizer(),
    )
    last = get_last_checkpoint("out") if OPTIONS.get("resumes", True) and os.path.isdir("out") else None
    result = trainer.train(resume_from_checkpoint=last)
    reach("end", 0)
    losses = [each["eval_loss"] for each in trainer.state.log_history if "eval_loss" in each]
    logged = {each["step"]: each["loss"] for each in trainer.state.log_history if "loss" in each}
    finish(trainer.model, result.global_step, losses, trainer.state.best_model_checkpoint, logged, result.training_loss)


transformers.set_seed(0)
die_in_torch_save(lambda: Faults.step)
main()
