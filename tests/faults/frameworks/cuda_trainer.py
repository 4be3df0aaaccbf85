"""A tiny Llama under Hugging Face's `Trainer` on GPUs, in bf16, with no code for fault tolerance."""

import torch
import transformers
from framework_kit import OPTIONS, STEPS, begin_round, enter_directory, finish, reach


class Faults(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **kwargs):
        reach("step", state.global_step + 1)


enter_directory()
begin_round()
torch.use_deterministic_algorithms(True)
transformers.set_seed(0)
size = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
config = transformers.LlamaConfig(vocab_size=32, attention_dropout=0.1, **size)
rows = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(32, (24, 8))]
options = {}
if OPTIONS.get("fsdp"):
    options = {"fsdp": True, "fsdp_config": {"version": 2}, "save_strategy": "no"}
args = transformers.TrainingArguments(
    "out",
    max_steps=STEPS,
    per_device_train_batch_size=2,
    learning_rate=0.01,
    eval_strategy="epoch",
    disable_tqdm=True,
    report_to="none",
    bf16=True,
    save_steps=10,
    **options,
)
model = transformers.LlamaForCausalLM(config)
trainer = transformers.Trainer(model, args, train_dataset=rows, eval_dataset=rows[:4], callbacks=[Faults])
trainer.train()
finish(model, trainer.state.global_step)
torch.distributed.destroy_process_group()
