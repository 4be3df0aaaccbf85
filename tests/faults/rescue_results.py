"""Reads what the jobs of rescue_kit.py have reported."""

import os


def lost_steps(job):
    """Return, for each round but the first, how many steps that some rank had finished it computes again."""
    finished, resumed = {}, {each.round: each.more["step"] for each in job.events("resumed")}
    for each in job.events("updated"):
        finished[each.round] = max(finished.get(each.round, 0), each.more["step"])
    return [max(finished.get(index - 1, 0) - step, 0) for index, step in sorted(resumed.items()) if index]


def assert_same_bits(job):
    assert job.wait_end(float(os.environ.get("RESCUE_FAULTS", 0)) + 120) == 0, job.output()
    ends = job.events("finished")
    assert ends
    assert [each.more["digest"] for each in ends] == [each.more["reference"] for each in ends]


def reasons(job):
    return [each["reason"] for each in job.log("no_rescue")]
