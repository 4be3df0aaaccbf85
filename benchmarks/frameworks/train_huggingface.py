"""A small GPT-2 under Hugging Face's `Trainer`, with DDP."""

import steps
import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

import perdure


class Report(TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        steps.finished(state.global_step)


@perdure.huggingface.resilient
def main():
    torch.manual_seed(0)
    data = [{"input_ids": row, "labels": row} for row in torch.randint(256, (4096, 64))]
    size = {"vocab_size": 256, "n_positions": 64, "n_embd": 128, "n_layer": 2, "n_head": 2}
    model = GPT2LMHeadModel(GPT2Config(bos_token_id=0, eos_token_id=0, **size))
    saving = {"output_dir": str(steps.FOLDER), "save_steps": steps.SAVE_EVERY, "save_total_limit": 2}
    args = TrainingArguments(max_steps=steps.FOREVER, use_cpu=True, ddp_backend="gloo", disable_tqdm=True, **saving)
    trainer = Trainer(model, args, train_dataset=data, callbacks=[Report()])
    trainer.train(resume_from_checkpoint=get_last_checkpoint(steps.FOLDER))


main()
