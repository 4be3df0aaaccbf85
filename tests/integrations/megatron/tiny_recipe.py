"""An unedited recipe of the unified Megatron-LM with a tiny GPT. The only argument is a JSON object:

home, faults, step_s: see tiny_bridge.py
blocks: fields by the block of the container, such as {"data.dataloader": {"num_workers": 1}}. `model` has those of the
    transformer. The file edits.json may have more.
overrides: as on the command line of Megatron-LM's run_recipe.py
recipe: a key of `PRECISIONS`, for Transformer Engine's layers
shuffles: use an external loader whose position only its own state gives
lora: train LoRA adapters
manager: the script has its own checkpoint manager, which is `named` in the configuration or `installed` by a callback

The configuration is the base of Megatron-LM's recipes (bf16, the distributed optimizer, both overlaps). Each rank
reports its batches, and its state after each step.
"""

import hashlib
import json
import os
import sys
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from perdure.tests.integrations.megatron import bridge_imports  # noqa: F401

# isort: split
import torch
from megatron.core.datasets.gpt_dataset import GPTDatasetConfig
from megatron.core.distributed import DistributedDataParallelConfig
from megatron.core.optimizer import OptimizerConfig
from megatron.core.transformer import TransformerConfig
from megatron.training import config as blocks
from megatron.training import get_run_config, get_train_state
from megatron.training.api import pretrain
from megatron.training.callbacks import CallbackManager
from megatron.training.checkpoint_manager import DefaultCheckpointManager, set_checkpoint_manager
from megatron.training.config.utils import apply_config_overrides
from megatron.training.datasets.base import DATASET_PROVIDERS, CustomDatasetConfig
from megatron.training.forward_steps.llm_step import forward_step
from megatron.training.models.gpt import GPTModelConfig
from megatron.training.peft import LoRAConfig

from perdure.tests.integrations.megatron.step_faults import Faults, corpus, report_batch

PRECISIONS = {
    "bf16": "bf16_mixed",
    "current": "bf16_with_fp8_current_scaling_mixed",
    "delayed": "bf16_with_fp8_delayed_scaling_mixed",
}
FUSIONS = "cross_entropy_loss masked_softmax gradient_accumulation apply_rope bias_activation bias_dropout"


class OwnManager(DefaultCheckpointManager):
    """Keeps a file of its own beside each checkpoint."""

    def save(self, ctx):
        super().save(ctx)
        Path(f"own{ctx.iteration}").touch()

    def load(self, ctx):
        step, operations = super().load(ctx)
        assert not step or Path(f"own{step}").exists()
        report("own load", step=step)
        return step, operations


@dataclass
class RandomTokens(CustomDatasetConfig):
    sequence_length = 16

    def validate(self): ...


class RandomLoader:
    def __init__(self):
        self._generator = torch.Generator().manual_seed(torch.distributed.get_rank())

    def __next__(self):
        tokens = torch.randint(40, (2, 17), generator=self._generator)
        positions = torch.arange(16).repeat(2, 1)
        return {
            "tokens": tokens[:, :-1],
            "labels": tokens[:, 1:],
            "position_ids": positions,
            "loss_mask": torch.ones(2, 16),
        }

    def save_state(self):
        return self._generator.get_state()

    def restore_state(self, state):
        self._generator.set_state(state)


def report(word, **facts):
    with open("reports.jsonl", "a") as file:
        file.write(json.dumps({"word": word, "rank": torch.distributed.get_rank(), **facts}) + "\n")


def model_config(recipe, fields):
    shape = {"num_layers": 1, "hidden_size": 32, "num_attention_heads": 4}
    shape |= {"transformer_impl": "local", "persist_layer_norm": False}
    if recipe:
        shape = {"num_layers": 3 if recipe == "current" else 1, "hidden_size": 64, "num_attention_heads": 2}
    shape |= {f"{kernel}_fusion": False for kernel in FUSIONS.split()}
    transformer = TransformerConfig(**shape | fields, pipeline_dtype=torch.bfloat16)
    return GPTModelConfig(transformer=transformer, seq_length=16, share_embeddings_and_output_weights=True)


def configuration(given):
    changes = dict(given["blocks"])
    if os.path.exists("edits.json"):
        changes |= json.loads(Path("edits.json").read_text())
    dataset = GPTDatasetConfig(
        random_seed=1234, sequence_length=16, blend=([corpus()], None), split="8,1,1",
        reset_position_ids=False, reset_attention_mask=False, eod_mask_loss=False,
    )  # fmt: skip
    config = blocks.PretrainConfigContainer(
        model=model_config(given.get("recipe"), changes.pop("model", {})),
        mixed_precision=PRECISIONS[given.get("recipe", "bf16")],
        train=blocks.TrainingConfig(train_iters=20, global_batch_size=4, micro_batch_size=2),
        validation=blocks.ValidationConfig(eval_interval=9, eval_iters=1),
        optimizer=OptimizerConfig(lr=3e-4, min_lr=3e-5, use_distributed_optimizer=True, overlap_param_gather=True),
        scheduler=blocks.SchedulerConfig(lr_decay_style="cosine", lr_warmup_iters=2, override_opt_param_scheduler=True),
        ddp=DistributedDataParallelConfig(check_for_nan_in_grad=True, overlap_grad_reduce=True),
        data=blocks.DataConfig(dataset=dataset, dataloader=blocks.DataloaderConfig(num_workers=0)),
        logger=blocks.LoggerConfig(log_interval=10, enable_one_logger=False),
        tokenizer=blocks.TokenizerConfig(tokenizer_type="NullTokenizer", vocab_size=255),
        checkpoint=blocks.CheckpointConfig(save="checkpoints", load="checkpoints", save_interval=4),
    )
    if given.get("shuffles"):
        DATASET_PROVIDERS[RandomTokens] = lambda *args, **kwargs: (RandomLoader(), None, None)
        config.data.dataset = RandomTokens()
        config.data.dataloader = blocks.DataloaderConfig(dataloader_type="external", dataloader_save="loaders")
        config.validation.eval_iters = 0
    if given.get("lora"):
        config.model.peft = LoRAConfig(dim=16, dropout=0.1)
    if given.get("manager") == "named":
        blocks.target_allowlist.add_prefix("__main__.")
        config.checkpoint.custom_manager_class = "__main__.OwnManager"
    for path, fields in changes.items():
        block = config
        for name in path.split("."):
            block = getattr(block, name)
        for field, value in fields.items():
            assert hasattr(block, field), field
            setattr(block, field, value)
    apply_config_overrides(config, given.get("overrides", []))
    return config


def reporting_step(batches, model):
    if batches is None:
        return forward_step(batches, model)
    batch = next(batches)
    if model.training:
        report_batch(get_train_state().iteration + 1, batch)
    return forward_step(iter([batch]), model)


def digest(tensors):
    parts = [each.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().tobytes() for each in tensors]
    return hashlib.sha256(b"".join(parts)).hexdigest()[:16]


def report_state(context):
    """The main weights, the moments, the routers' biases, and the scales and histories of delayed scaling."""
    tensors = []
    for wrapper in getattr(context.optimizer, "chained_optimizers", [context.optimizer]):
        for weight in wrapper.get_parameters():
            state = wrapper.optimizer.state[weight]
            tensors += [weight, state["exp_avg"], state["exp_avg_sq"]]
    for module in (module for chunk in context.model for module in chunk.modules()):
        if getattr(module, "expert_bias", None) is not None:
            tensors.append(module.expert_bias)
        for scaling in map(getattr(module, "fp8_meta", {}).get, ("scaling_fwd", "scaling_bwd")):
            if hasattr(scaling, "amax_history"):
                tensors += [scaling.scale, scaling.amax_history]
    state = {"tensors": digest(tensors), "loss": float(context.loss_dict.get("lm loss", 0))}
    report("step", step=context.train_state.iteration + 1, state=state)


def as_in_bridge(callback, context):
    steps = SimpleNamespace(step=context.train_state.iteration)
    state = SimpleNamespace(train_state=steps, cfg=get_run_config(), start_time=None)
    callback(SimpleNamespace(model=context.model, state=state))


def install_manager(context):
    set_checkpoint_manager(OwnManager(get_run_config().checkpoint))


def main(given):
    os.chdir(given["home"])
    os.environ.setdefault("CUDA_DEVICE_MAX_CONNECTIONS", "1")  # tensor parallelism requires it
    faults = Faults(given.get("faults", ()), given.get("step_s", 0))
    callbacks = CallbackManager()
    callbacks.register("on_train_start", partial(as_in_bridge, partial(faults.report, "begin")))
    callbacks.register("on_train_step_start", partial(as_in_bridge, faults.on_train_step_start))
    callbacks.register("on_train_step_end", report_state)
    callbacks.register("on_train_end", partial(as_in_bridge, faults.on_train_end))
    if given.get("manager") == "installed":
        callbacks.register("on_setup_start", install_manager)
    pretrain(configuration(given), reporting_step, callbacks)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
