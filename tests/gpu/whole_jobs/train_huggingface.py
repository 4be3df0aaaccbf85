"""Trains a Llama with Hugging Face's `Trainer` in bf16. The script has no code for fault tolerance."""

import torch
import transformers
from gpt import HEAD_WIDTH, build_dataset
from gpu_kit import own_gpu
from job_kit import OPTIONS, VOCABULARY, begin, emit, finish, inject_fault


class Probe(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **kwargs):
        emit("begins", step=state.global_step + 1)
        inject_fault(state.global_step + 1)


if __name__ == "__main__":
    begin()
    torch.cuda.set_device(own_gpu())
    transformers.set_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=OPTIONS.width,
        intermediate_size=4 * OPTIONS.width,
        num_hidden_layers=OPTIONS.layers,
        num_attention_heads=OPTIONS.width // HEAD_WIDTH,
        attention_dropout=0.1,
    )
    args = transformers.TrainingArguments(
        "out",
        max_steps=OPTIONS.steps,
        per_device_train_batch_size=OPTIONS.batch,
        bf16=True,
        disable_tqdm=True,
        report_to="none",
    )
    rows = [{"input_ids": tokens, "labels": tokens} for (tokens,) in build_dataset()]
    model = transformers.LlamaForCausalLM(config)
    transformers.Trainer(model, args, train_dataset=rows, callbacks=[Probe]).train()
    finish(model)
    torch.distributed.destroy_process_group()
