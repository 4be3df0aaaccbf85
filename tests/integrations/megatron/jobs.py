"""Builds the options of tiny_bridge.py, and reads what its jobs report."""

import json

DEADLINE_S = 240
BRIDGES = {"custom_manager_class": "megatron.bridge.training.checkpointing.DefaultCheckpointManager"}
IN_PROCESS = {"enabled": True}
"""The block `inprocess_restart` of a job that reuses its processes. Without it, each round has new ones."""
MOE = {
    "num_moe_experts": 4,
    "add_bias_linear": False,
    "moe_token_dispatcher_type": "alltoall",
    "moe_aux_loss_coeff": 0.01,
}
SHORT = {"train_iters": 10}
"""The block `train` of a test that needs only half of the usual steps. Steps take most of a job's CPU time."""
ONE_STAGE = {"num_layers": 1}
TWO_STAGES = {"num_layers": 2, "pipeline_model_parallel_size": 2}
LAYOUTS = {
    "dp": ONE_STAGE,
    "tp": {**ONE_STAGE, "tensor_model_parallel_size": 2},
    "pp": TWO_STAGES,
    "ep": {**ONE_STAGE, **MOE, "expert_model_parallel_size": 2},
    "tp-pp": {**TWO_STAGES, "tensor_model_parallel_size": 2},
    "tp-dp": {**ONE_STAGE, "tensor_model_parallel_size": 2},
    "pp-dp": TWO_STAGES,
}
"""The model's fields. Each stage has one layer, because a step's time grows with its number of kernels."""


def size_of(layout):
    return 4 if "-" in layout else 2


def options(layout="dp", faults=(), **blocks):
    return {"blocks": {"model": LAYOUTS[layout], **blocks}, "faults": list(faults)}


def reports(job, word):
    path = job.home / "reports.jsonl"
    return [each for each in map(json.loads, path.read_text().splitlines()) if each["word"] == word]


def resumed_from(job):
    return [each["step"] for each in reports(job, "begin") if each["rank"] == 0]


def resume_results(job):
    return [line["result"] for line in job.log("resume_check")]


def processes(job):
    """Return the number of processes that have trained."""
    return len({report["pid"] for report in reports(job, "begin")})


def weights(job):
    return {each["rank"]: each["weights"] for each in reports(job, "end")}


def logged(job, event):
    return [line["text"] for line in job.log(event)]


def tracked_step(job):
    return int((job.home / "checkpoints" / "latest_checkpointed_iteration.txt").read_text())
