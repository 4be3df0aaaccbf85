"""checkpoint_job.py, or with `arguments` tiny_megatron_lm.py, for the options that need further packages.

packages: the directory with emerging-optimizers and the Python half of Transformer Engine
needs: the functions of this file to call first

The packages are connected after Megatron's import, so that these jobs share the template of all others.
"""

import functools
import importlib
import importlib.util
import json
import os
import runpy
import sys
from pathlib import Path
from unittest import mock

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.integrations.megatron import blend_cache
from perdure.integrations.megatron.checkpoints.standbys import packing
from perdure.tests.integrations.megatron import checkpoint_job, tiny_bridge

# isort: split
import torch
import torch.distributed.nn.functional as collectives
from megatron.bridge.training import checkpointing
from megatron.bridge.training.mixed_precision import fp16_mixed
from megatron.core import optimizer, parallel_state
from megatron.core.tensor_parallel import RowParallelLinear, random
from megatron.core.transformer.dot_product_attention import DotProductAttention


def configure(change):
    """Apply `change` to Bridge's configuration, for values that JSON cannot hold."""
    recipe = tiny_bridge.recipe

    def changed_recipe():
        config = recipe()
        change(config)
        return config

    tiny_bridge.recipe = changed_recipe


def muon():
    sys.modules["emerging_optimizers.legacy_soap"] = mock.Mock()  # newer than the package's release
    emerging = importlib.reload(optimizer.emerging_optimizers)
    for name in ("HAVE_EMERGING_OPTIMIZERS", "_EMERGING_OPTIMIZERS"):
        setattr(optimizer, name, getattr(emerging, name))


def frozen_first_stage():
    def freeze(chunks):
        return [each.requires_grad_(not each.pre_process) for each in chunks]

    configure(lambda config: config.model.register_pre_wrap_hook(freeze))


def frozen_experts():
    def freeze(chunks):
        for name, parameter in chunks[0].named_parameters():
            parameter.requires_grad_(".experts." not in name)
        return chunks

    configure(lambda config: config.model.register_pre_wrap_hook(freeze))


def counted_restore():
    """Write the bytes of each packed restore's broadcasts, and of the rank's tensors that replicas have too."""
    fill = packing.PackedState._fill

    def fill_and_count(self, tensors, group):
        with mock.patch.object(torch.distributed, "broadcast", wraps=torch.distributed.broadcast) as broadcast:
            fill(self, tensors, group)
        moved = sum(call.args[0].nbytes for call in broadcast.call_args_list)
        needed = sum(tensor.nbytes for name, tensor in tensors.items() if name in self._shared)
        Path(f"restore-{torch.distributed.get_rank()}.json").write_text(json.dumps([moved, needed]))

    packing.PackedState._fill = fill_and_count


def slow_blend():
    """Let every build count as slow, and give Bridge's recipe a blend."""
    blend_cache.SLOW_BUILD_S = 0
    configure(lambda config: setattr(config.dataset, "blend", ([tiny_bridge.corpus()] * 2, [1.0, 2.0])))


def steps_in_groups():
    checkpoint_job.imitate_transformer_engine()


def context_parallel_attention():
    """Let Megatron's plain attention gather the whole sequence. Rank 0 of two has its first and last quarter."""
    initialize, attend = DotProductAttention.__init__, DotProductAttention.forward

    def without_check(self, config, *args, **kwargs):
        with mock.patch.object(config, "context_parallel_size", 1):
            initialize(self, config, *args, **kwargs)

    def forward(self, query, key, value, attention_mask, **kwargs):
        group = parallel_state.get_context_parallel_group()
        outer, inner = collectives.all_gather(torch.cat([query, key, value], dim=-1), group)
        first, last = outer.chunk(2)
        whole = [each.contiguous() for each in torch.cat([first, inner, last]).chunk(3, dim=-1)]
        quarters = attend(self, *whole, None, **kwargs).chunk(4)
        return torch.cat([quarters[group.rank()], quarters[3 - group.rank()]])

    DotProductAttention.__init__, DotProductAttention.forward = without_check, forward


# ---- Transformer Engine ---------------------------------------------------------------------------------------------


@functools.cache
def replace_compiled_half():
    os.environ["NVTE_PROJECT_BUILDING"] = "1"  # loads no library
    with mock.patch.object(sys, "path", [str(Path(__file__).with_name("engine_kernels")), *sys.path]):
        importlib.import_module("transformer_engine_torch")
    sys.modules["transformer_engine.pytorch.onnx_extensions"] = mock.Mock()
    for name in ("transformer_engine", "transformer_engine.pytorch", "transformer_engine.pytorch.module"):
        sys.modules[name] = importlib.util.module_from_spec(importlib.util.find_spec(name))  # without all layers
    importlib.import_module("transformer_engine.pytorch.tensor")  # first, because of an import cycle


def engine(module):
    replace_compiled_half()
    return importlib.import_module(f"transformer_engine.{module}")


def fused_adam():
    steps_in_groups()
    optimizer.Adam = optimizer.distrib_optimizer.Adam = engine("pytorch.optimizers").FusedAdam
    optimizer.USING_PYTORCH_OPTIMIZER = False
    optimizer.is_te_min_version = lambda version: True
    configure(
        lambda config: vars(config.optimizer).update(exp_avg_dtype=torch.bfloat16, exp_avg_sq_dtype=torch.bfloat16)
    )


def engine_tracker():
    class Tracker(engine("pytorch.distributed").CudaRNGStatesTracker):
        """Megatron defines such a subclass only if all of Transformer Engine imports."""

        use_cudagraphable_rng, is_inference_rng_tracker = True, False

        def __init__(self, **unused):
            super().__init__()

        def is_initialized(self):
            return bool(self.states_)

    random.CudaRNGStatesTracker = Tracker


def after_sharded_state_dict(change):
    """Call `change` with the `ShardedTensor` of some layers' weights."""
    build = RowParallelLinear.sharded_state_dict

    def sharded_state_dict(self, prefix="", *args, **kwargs):
        state = build(self, prefix, *args, **kwargs)
        change(state[f"{prefix}weight"])
        return state

    RowParallelLinear.sharded_state_dict = sharded_state_dict


def save_changes_weights():
    after_sharded_state_dict(lambda weight: weight.data.detach().mul_(1 + torch.distributed.get_rank()))


def save_draws_random_numbers():
    after_sharded_state_dict(lambda weight: torch.rand(1, device="cuda"))


def failing_local_load():
    checkpointing._load_non_persistent_base_checkpoint = lambda *args, **kwargs: checkpoint_job.fail()


def fill_gpu():
    torch.empty(1 << 40, dtype=torch.uint8, device="cuda")


def full_gpu_in_first_round():
    """Let rank 1 lack memory for the state before step 3, and up to step 12 after it has once had enough."""
    build = checkpointing.generate_state_dict
    built = []

    def build_or_fail(*args, iteration=None, **kwargs):
        is_affected = os.environ["PERDURE_ROUND"] == "0" and torch.distributed.get_rank() == 1
        if is_affected and iteration is not None and iteration <= (12 if built else 2):
            fill_gpu()
        built.append(iteration)
        return build(*args, iteration=iteration, **kwargs)

    checkpointing.generate_state_dict = build_or_fail


def full_gpu_in_first_load():
    load = checkpointing._load_non_persistent_base_checkpoint

    def load_or_fail(*args, **kwargs):
        if os.environ["PERDURE_ROUND"] == "1":
            fill_gpu()
        return load(*args, **kwargs)

    checkpointing._load_non_persistent_base_checkpoint = load_or_fail


def endless_write_in_first_round():
    finalize = checkpointing.maybe_finalize_async_save

    def finalize_in_later_rounds(*args, **kwargs):
        if os.environ["PERDURE_ROUND"] != "0":
            finalize(*args, **kwargs)

    checkpointing.maybe_finalize_async_save = finalize_in_later_rounds


def fp16():
    precision = fp16_mixed()
    precision.initial_loss_scale = 1024
    precision.loss_scale_window = 3
    configure(lambda config: setattr(config, "mixed_precision", precision))


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    sys.path.append(given.pop("packages"))
    for need in given.pop("needs"):
        globals()[need]()
    sys.path.pop()  # Megatron would try to import all of Transformer Engine
    random._lazy_init = torch.cuda._lazy_init  # imported while the template forbade it
    sys.argv[1] = json.dumps(given)
    script = "tiny_megatron_lm.py" if "arguments" in given else "checkpoint_job.py"
    runpy.run_path(str(Path(__file__).with_name(script)), run_name="__main__")
