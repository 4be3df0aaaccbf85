"""The environment and the options of jobs that import Bridge as users install it, with its real dependencies.

No import has a stand-in. tests/tested.md names what is still missing, such as Transformer Engine's compiled kernels.
Each process that imports this Bridge needs about 25 s of CPU time, so most tests use bridge_imports.py instead.
"""

from pathlib import Path

from ..extra_packages import python_path
from .fp8_jobs import engine_environment

SCRIPT = Path(__file__).resolve().with_name("recipe_job.py")
OFFLINE = {
    "COMET_ERROR_TRACKING_ENABLE": "false",
    "DO_NOT_TRACK": "1",
    "HF_HUB_OFFLINE": "1",
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "WANDB_MODE": "disabled",
}
"""Keeps Bridge's dependencies from contacting their makers, which some do at import or at exit."""
CACHES = ("FLASHINFER_WORKSPACE_BASE", "TILELANG_CACHE_DIR", "TRITON_HOME", "XDG_CACHE_HOME")
TINY_RECIPE = (
    "--recipe=vanilla_gpt_pretrain_config",
    "model.num_layers=1",
    "model.hidden_size=64",
    "model.ffn_hidden_size=128",
    "model.num_attention_heads=2",
    "model.seq_length=32",
    "dataset.seq_length=32",
    "dataset.num_workers=0",
    "dataset.persistent_workers=false",
    "tokenizer.vocab_size=255",
    "train.global_batch_size=4",
    "scheduler.lr_warmup_iters=2",
    "validation.eval_iters=0",
    "optimizer.use_distributed_optimizer=true",
    "ddp.use_distributed_optimizer=true",
    # The stub has no fused kernels.
    "model.masked_softmax_fusion=false",
    "model.cross_entropy_loss_fusion=false",
    "model.gradient_accumulation_fusion=false",
)
"""A recipe that needs no files from Hugging Face, shrunk by overrides. It keeps bf16, dropout and its `env_vars`."""


def installed_environment(gpus, cache, *paths):
    """Return the variables of a job on `gpus`. Its libraries keep their caches and logs in the directory `cache`."""
    # Under another name, perdure would take the packages that others carry along, such as tvm, for the user's code.
    packages = cache / "site-packages"
    cache.mkdir(exist_ok=True)
    if not packages.exists():
        packages.symlink_to(python_path("cuda/bridge-requirements"))
    cutlass = packages / "nvidia_cutlass_dsl" / "dsl_packages"  # its .pth file counts only in site-packages
    env = engine_environment(gpus, *paths, packages, cutlass) | OFFLINE
    env |= dict.fromkeys(CACHES, str(cache))
    # Megatron runs `make` for its compiled helpers. The wheel has them, but lacks the Makefile.
    env["MAKEFLAGS"] = "--eval=all:"
    return env
