"""Trains one tiny Llama for each PEFT method that the option `methods` names, side by side in one `Trainer`."""

import hashlib
import os
from functools import partial

import peft
import torch
import transformers
from framework_kit import OPTIONS, enter_directory, finish, reach

import perdure

STEPS = 12
LAYERS = {"target_modules": ["q_proj", "v_proj"]}
PROMPT = {"task_type": "CAUSAL_LM", "num_virtual_tokens": 2}
ASA_STEPS = {"init_warmup": 1, "final_warmup": 8, "mask_interval": 2}
ARGUMENTS = {
    "ADALORA": LAYERS | {"init_r": 4, "target_r": 2, "tinit": 2, "tfinal": 4, "deltaT": 2, "total_step": STEPS},
    "ADAMSS": LAYERS | {"r": 4, "num_subspaces": 2, "use_asa": True, "asa_target_subspaces": 2} | ASA_STEPS,
    "ADAPTION_PROMPT": {"adapter_len": 2, "adapter_layers": 1, "task_type": "CAUSAL_LM"},
    "BOFT": LAYERS | {"boft_block_size": 4},
    "C3A": LAYERS | {"block_size": 4},
    "CARTRIDGE": PROMPT,
    "CPT": {"task_type": "CAUSAL_LM", "cpt_token_ids": [1, 2], "cpt_mask": [1, 1], "cpt_tokens_type_mask": [1, 2]},
    "FOURIERFT": LAYERS | {"n_frequency": 8},
    "IA3": LAYERS | {"feedforward_modules": []},
    "LN_TUNING": {"target_modules": ["input_layernorm"]},
    "MULTITASK_PROMPT_TUNING": PROMPT,
    "OFT": LAYERS | {"r": 0, "oft_block_size": 4},
    "P_TUNING": PROMPT | {"encoder_hidden_size": 8},
    "POLY": LAYERS | {"r": 2, "n_skills": 2, "task_type": "CAUSAL_LM"},
    "PREFIX_TUNING": PROMPT,
    "PROMPT_TUNING": PROMPT,
    "ROAD": LAYERS | {"group_size": 4},
    "SHADOW": {"task_type": "CAUSAL_LM"},
    "TRAINABLE_TOKENS": {"target_modules": ["embed_tokens"], "token_indices": list(range(16))},
    "UNILORA": LAYERS | {"r": 2, "theta_d_length": 8},
    "VBLORA": LAYERS | {"r": 2, "vector_length": 4, "num_vectors": 4},
    "WAVEFT": LAYERS | {"n_frequency": 8},
}
WITH_TASKS = ("MULTITASK_PROMPT_TUNING", "POLY")


def llama():
    size = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=32, attention_dropout=0.1, **size))


def build_mixture():
    adapters = {name: f"adapter-{name}" for name in "01"}
    for path in adapters.values():
        peft.get_peft_model(llama(), peft.LoraConfig(r=2, init_lora_weights=False, **LAYERS)).save_pretrained(path)
    model = llama()
    model.config.use_cache = False
    return peft.get_peft_model(model, peft.XLoraConfig(task_type="CAUSAL_LM", hidden_size=16, adapters=adapters))


def build(method):
    if method == "XLORA":
        return build_mixture()
    if method == "DORA":
        return peft.get_peft_model(llama(), peft.LoraConfig(r=2, use_dora=True, **LAYERS))
    kind = peft.PEFT_TYPE_TO_CONFIG_MAPPING[method]
    usual = dict(LAYERS)
    if "r" in kind.__dataclass_fields__:
        usual["r"] = 4
    return peft.get_peft_model(llama(), kind(**ARGUMENTS.get(method, usual)))


class SideBySide(torch.nn.ModuleDict):
    @property
    def peft_config(self):
        return {method: model.peft_config for method, model in self.items()}

    def forward(self, input_ids, labels):
        losses = []
        for method, model in self.items():
            call = partial(model, input_ids=input_ids, labels=labels, attention_mask=torch.ones_like(input_ids))
            if method in WITH_TASKS:
                call = partial(call, task_ids=torch.zeros(len(input_ids), dtype=torch.long))
            losses.append(call().loss)
        return {"loss": sum(losses)}


class Allocation(transformers.TrainerCallback):
    """Does what PEFT's documentation asks of a training loop."""

    def on_pre_optimizer_step(self, args, state, control, **kwargs):
        reach("step", state.global_step + 1)

    def on_optimizer_step(self, args, state, control, model, **kwargs):
        for tuned in model.values():
            if hasattr(type(tuned.base_model), "update_and_allocate"):
                tuned.base_model.update_and_allocate(state.global_step)


def digest(model):
    data = b"".join(tensor.detach().numpy().tobytes() for tensor in model.parameters())
    return hashlib.sha256(data).hexdigest()[:8]


@perdure.huggingface.resilient(rescue=OPTIONS.get("rescue", True))
def main():
    enter_directory()
    os.environ["TORCH_EXTENSIONS_DIR"] = os.path.abspath("extensions")  # BOFT tries to build one
    model = SideBySide({method: build(method) for method in OPTIONS["methods"]})
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(32, (10, 6))]
    options = {"per_device_train_batch_size": 2, "learning_rate": 0.01, "max_grad_norm": 0, "save_strategy": "no"}
    args = transformers.TrainingArguments("out", use_cpu=True, max_steps=STEPS, disable_tqdm=True, **options)
    transformers.Trainer(model, args, train_dataset=rows, callbacks=[Allocation()]).train()
    finish(torch.nn.Identity(), {method: digest(tuned) for method, tuned in model.items()})


if __name__ == "__main__":
    transformers.set_seed(0)
    main()
