"""A script for Hugging Face's `Trainer`, with no code for fault tolerance."""

import compare_kit as kit
import torch
import transformers


class Net(torch.nn.Linear):
    def forward(self, inputs):
        return {"loss": super().forward(torch.dropout(inputs, 0.2, self.training)).square().mean()}


class Kill(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **kwargs):
        kit.begin_step(state.global_step + 1)


transformers.set_seed(0)
args = transformers.TrainingArguments(
    "out",
    max_steps=12,
    per_device_train_batch_size=2,
    learning_rate=0.01,
    optim="adamw_torch",
    use_cpu=True,
    disable_tqdm=True,
    report_to="none",
)
model = Net(4, 4)
rows = [{"inputs": row} for row in torch.randn(24, 4)]
transformers.Trainer(model, args, train_dataset=rows, callbacks=[Kill]).train()
kit.report(model)
