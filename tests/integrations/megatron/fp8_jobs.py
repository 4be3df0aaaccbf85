"""Builds the options and the environment of jobs in FP8, and reads what they report.

These jobs run Transformer Engine's Python code. `engine_kernels` replaces its compiled extension with torch operators.
"""

from pathlib import Path

from ..extra_packages import python_path
from .jobs import MOE, reports

SCRIPT = "fp8_job.py"
KERNELS = Path(__file__).resolve().with_name("engine_kernels")
ALLOW_PICKLE = "NVTE_ALLOW_UNSAFE_PICKLE_EXTRA_STATE"
TENSOR = {"tensor_model_parallel_size": 2, "sequence_parallel": True}
EXPERTS = MOE | {
    "expert_model_parallel_size": 2,
    "moe_ffn_hidden_size": 128,
    "moe_grouped_gemm": True,
    "moe_permute_fusion": False,
}


def engine_environment(gpus, *paths):
    """Return the variables of a job on `gpus` that has Transformer Engine. PYTHONPATH also gets `paths`."""
    env = gpus.environment(*paths, KERNELS, python_path("cuda/megatron"))
    return env | {"TORCHDYNAMO_DISABLE": "1", "CUDA_DEVICE_MAX_CONNECTIONS": "1"}


def fp8_options(recipe, faults=(), *, bf16_moments=False, **blocks):
    return {"recipe": recipe, "faults": list(faults), "bf16_moments": bf16_moments, "blocks": blocks}


def states(job):
    """Return the different states that each rank has had after each step, by rank and step."""
    found = {}
    for report in reports(job, "step"):
        known = found.setdefault((report["rank"], report["step"]), [])
        if report["state"] not in known:
            known.append(report["state"])
    return found
