"""Bridge's own `pretrain()` with a tiny GPT on GPUs, under `perdure.megatron`. The only argument is a JSON object:

blocks: fields by the block of Bridge's configuration, such as {"ft": {"enable_ft_package": true}}
home: the working directory
faults: "kind:rank:step" strings. Each fault happens once per directory. With "barrier:step", all ranks reach that
    step before its faults, so that they have staged the standby checkpoint of the previous one.
step_s, slow_rank: extra seconds in each step, and the rank that takes three times as long
reports_batches: use a step function that reads and reports a batch on every stage
lora: train LoRA adapters with `finetune()`. If `pretrained_checkpoint` is "qwen", that is a Hugging Face model.

The configuration is the base of Bridge's recipes (bf16, the distributed optimizer, both overlaps) with an indexed data
set.
"""

import json
import os
import sys
from pathlib import Path

import perdure.megatron
from perdure.tests.integrations.megatron import bridge_imports

# isort: split
import torch
from megatron.bridge.training import config as bridge
from megatron.bridge.training.callbacks import Callback
from megatron.bridge.training.finetune import finetune
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.pretrain import pretrain

from perdure.examples.megatron_bridge import tiny_gpt
from perdure.tests.integrations.megatron import step_faults
from perdure.tests.integrations.megatron.step_faults import (  # noqa: F401  (the other jobs use these names)
    JOB_LOG,
    corpus,
    last_layer,
    report_batch,
    wait_for,
    wait_for_local_save,
)

FUSIONS = "cross_entropy_loss masked_softmax gradient_accumulation apply_rope bias_activation bias_dropout"
OPTIONAL = {
    "ft": bridge.FaultToleranceConfig,
    "nvrx_straggler": bridge.NVRxStragglerDetectionConfig,
    "inprocess_restart": bridge.InProcessRestartConfig,
}


def recipe():
    config, tiny = sys.modules["megatron.bridge.recipes.common"]._pretrain_common(), tiny_gpt()
    config.model, config.tokenizer = tiny.model, tiny.tokenizer
    data = config.dataset
    data.seq_length, data.blend, data.split, data.num_workers = 16, ([corpus()], None), "8,1,1", 0
    data.skip_getting_attention_mask_from_dataset = data.persistent_workers = False
    config.train.train_iters, config.train.global_batch_size, config.scheduler.lr_warmup_iters = 20, 4, 2
    config.validation.eval_interval, config.validation.eval_iters = 9, 1
    config.checkpoint.save = config.checkpoint.load = "checkpoints"
    config.checkpoint.save_interval = 4
    return config


def hugging_face_model(directory):
    """Return Bridge's configuration of a tiny Qwen3 in this directory, which the job's only rank creates."""
    import transformers

    with bridge_imports.stand_ins():
        bridge_imports.enter_package("megatron.bridge.models.qwen")
        import megatron.bridge.models.qwen.qwen3_bridge  # noqa: F401
        from megatron.bridge.models.conversion.auto_bridge import AutoBridge

    if not os.path.exists(directory):
        shape = transformers.Qwen3Config(
            vocab_size=256, hidden_size=32, intermediate_size=64, num_hidden_layers=1, num_attention_heads=4,
            head_dim=8, num_key_value_heads=2, max_position_embeddings=16, tie_word_embeddings=True,
        )  # fmt: skip
        torch.manual_seed(0)
        transformers.Qwen3ForCausalLM(shape).to(torch.bfloat16).save_pretrained(directory)
    model = AutoBridge.from_hf_pretrained(directory).get_model_config()
    model.transformer_impl = "local"
    model.seq_length = 16
    model.persist_layer_norm = False
    for kernel in FUSIONS.split():
        setattr(model, f"{kernel}_fusion", False)
    return model


def configuration(blocks):
    config = recipe()
    if blocks.get("checkpoint", {}).get("pretrained_checkpoint") == "qwen":
        config.model = hugging_face_model("qwen")
    for name, fields in blocks.items():
        if name == "env_vars":
            config.env_vars = fields
            continue
        if name in OPTIONAL:
            setattr(config, name, OPTIONAL[name]())
        for field, value in fields.items():
            assert hasattr(getattr(config, name), field), field
            setattr(getattr(config, name), field, value)
    return config


def reporting_step(state, data_iterator, model):
    batch = next(data_iterator)
    report_batch(state.train_state.step + 1, batch)
    return forward_step(state, iter([batch]), model)


class Faults(step_faults.Faults, Callback): ...


def main(options, callbacks=()):
    if options.pop("enable", True):
        perdure.megatron.enable()
    os.chdir(options.pop("home", "."))
    blocks, is_decorated, has_lora = (options.pop(name, {}) for name in ("blocks", "decorated", "lora"))
    if os.path.exists("scale.txt") and os.environ["RANK"] == "1":  # the last stage of a pipeline
        options["scale"] = float(Path("scale.txt").read_text())
    step = reporting_step if options.pop("reports_batches", False) else forward_step

    def train():
        config = configuration(blocks)
        if has_lora:
            from megatron.bridge.peft.lora import LoRA

            config.peft = LoRA(dim=4)
        entry_point = finetune if has_lora else pretrain
        entry_point(config, step, callbacks=[Faults(**options), *callbacks])

    perdure.resilient(lambda round: train())() if is_decorated else train()


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
