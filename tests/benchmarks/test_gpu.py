"""The figures of "gpu.py" follow from its jobs' events. tests/gpu/rehearse.sh runs its jobs on the stub drivers."""

import pytest

from .running import imported

STEP_S = 0.25


@pytest.fixture
def costs(monkeypatch):
    with imported("gpu_costs", monkeypatch) as module:
        yield module


class Timeline:
    def __init__(self):
        self.events = []
        self._now = 0.0

    def add(self, kind, after_s=0.0, **fields):
        self._now += after_s
        self.events.append({"kind": kind, "t": self._now, **fields})

    def train(self, steps, delays=None):
        for step in steps:
            self.add("begins", step=step)
            self.add("step", STEP_S + (delays or {}).get(step, 0), step=step)


def plan_of(costs, **fields):
    return costs.Plan("job", launcher=[], script=None, options={}, interval=10, first_saves=1, **fields)


def test_slower_steps_after_a_checkpoint_count_as_much_as_its_stall(costs):
    timeline = Timeline()
    timeline.add("built", state_bytes=100)
    timeline.train(range(1, 41), {1: 30, 11: 5, 21: 1, 31: 0.5, 32: 0.25, 39: 0.25})
    figures = costs.figures_of(plan_of(costs), timeline.events)
    assert figures == {"state_bytes": 100, "step_s": STEP_S, "checkpoint_s": 1, "first_checkpoints_s": 5}


def test_a_fault_lasts_until_the_job_has_caught_up_and_has_ended_a_step(costs):
    timeline = Timeline()
    timeline.add("built", state_bytes=100)
    timeline.train(range(1, 39))
    timeline.add("fault", fault="kill", step=39)
    timeline.add("built", 4)
    timeline.add("begins", 2, step=31)
    timeline.train(range(31, 40))
    timeline.add("fault", fault="exception", step=40)
    timeline.add("built", 3, load_s=1.5)
    timeline.train([40], {40: 1})
    figures = costs.figures_of(plan_of(costs, faults=("kill", "exception")), timeline.events)
    assert [figures[f"kill_{name}"] for name in ("s", "repeated_steps", "restore_s")] == [8, 8, 2]
    assert [figures[f"exception_{name}"] for name in ("s", "repeated_steps", "restore_s")] == [4.25, 0, 1.5]
    assert figures["checkpoint_s"] == 0


def test_the_table_tells_a_missed_aim_and_leaves_out_a_failed_job(costs):
    jobs = {"perdure-standby": {"checkpoint_s": 0.3}, "nvrx-local": {"checkpoint_s": 1.0}}
    _, *rows = costs.table("experts", jobs)
    assert rows == [("a standby checkpoint", "0.3 s", "1", "nvrx-local", "0.300", "0.2, missed")]
