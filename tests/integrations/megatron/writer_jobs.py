"""Runs Bridge with perdure's checkpoint writer."""

import os

import pytest

from .jobs import (
    DEADLINE_S,
    reports,
)

release = pytest.mark.release

SCRIPT = "checkpoint_job.py"
WRITER = {"custom_manager_class": "perdure.megatron.CheckpointManager"}
LOCAL = {
    "non_persistent_ckpt_type": "local",
    "non_persistent_local_ckpt_dir": "local",
    "non_persistent_save_interval": 3,
}


def run(pretrain, given, code=0, **arguments):
    job = pretrain(given, script=SCRIPT, **arguments)
    ended = job.wait_end(DEADLINE_S)
    assert ended != 0 if code is None else ended == code, job.output()[-6000:]
    return job


def lines(job, text):
    return [line["text"] for line in job.log() if text in line["text"]]


def risk_warnings(job, text):
    """The job warns once. It repeats the line at a lower level if a figure changes much, as with a slow write."""
    return [line["text"] for line in job.log("at_risk") if text in line["text"] and line["level"] == "warning"]


def steps(job, root="checkpoints", having="run_config.yaml"):
    return sorted(int(each.parent.name[5:]) for each in (job.home / root).glob(f"iter_???????/{having}"))


def tracked_in_callbacks(job):
    return [each["tracked"] for each in reports(job, "saved") if each["rank"] == 0]


def largest_shard(job, step):
    return max((job.home / f"checkpoints/iter_{step:07d}").glob("*.distcp"), key=os.path.getsize)
