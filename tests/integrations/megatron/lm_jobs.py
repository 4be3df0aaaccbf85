"""Runs Megatron-LM's own training script."""

from .jobs import DEADLINE_S

SCRIPT = "tiny_megatron_lm.py"
OVERLAPS = "--overlap-grad-reduce --overlap-param-gather"


def run(pretrain, given, code=0, **arguments):
    job = pretrain(given, script=SCRIPT, **arguments)
    assert job.wait_end(DEADLINE_S) == code, job.output()[-6000:]
    return job
