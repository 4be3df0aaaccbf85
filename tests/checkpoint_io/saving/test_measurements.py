"""A copy costs the extra time of the steps that it touches, and nothing that only happens to lengthen them."""

import random

import pytest

from perdure.checkpoint_io.saving import schedule as schedule_module
from perdure.checkpoint_io.saving.measurements import QUIET_STEPS, CopyKind, Measurements
from perdure.checkpoint_io.saving.schedule import Schedule
from perdure.checkpoint_io.saving.standby_interval import Agreement, Status
from perdure.checkpoint_io.settings import CheckpointSettings
from perdure.checkpoint_io.state.round_context import RoundContext
from perdure.protocol.checkpoints import SaveId, Tier
from perdure.protocol.reports.standby import StandbyCost, StandbyHistory


class Training:
    """One rank on a GPU with `standby_interval = auto`.

    waited_s: what a copy costs at its boundary. delays: what it adds to each next step, from the third copy on.
    """

    def __init__(self, step_s=10.0, waited_s=0.005, delays=(), *, history=None):
        self.measurements = Measurements()
        self.measurements.may_pause = True
        self.measurements.begin(history or StandbyHistory(8))
        self.step_s, self.waited_s, self.delays = step_s, waited_s, delays
        self.agreement = Agreement(0)
        self.step, self.now = 0, 0.0
        self.copied = []

    def pass_step(self, other_s=0.0):
        self.step += 1
        self.now += self.step_s + other_s
        for later, delay_s in enumerate(self.delays, 1):
            self.now += delay_s * (self.step - later in self.copied[2:])

    def copy(self, kind=CopyKind.STANDBY):
        self.measurements.note_copy(self.step, kind)
        self.wait()

    def wait(self):
        self.copied.append(self.step)
        self.measurements.note_wait(self.waited_s)
        self.now += self.waited_s

    def run(self, steps, other_s=lambda step: 0.0):
        """other_s: the further time of a step."""
        agreement = self.agreement
        for _ in range(steps):
            self.pass_step(other_s(self.step + 1))
            agreement.adopt(self.step, Status(agreement.tried_step, steps=self.measurements.wanted_steps()))
            self.measurements.end_step(self.step, self.now)
            if agreement.is_due(self.step, "auto"):
                agreement.tried_step = self.step
                self.copy()
        return self

    @property
    def stall_s(self):
        return self.measurements.stall_s(CopyKind.STANDBY)


@pytest.mark.parametrize("delays", [(3.0,), (0.0, 3.0), (2.0, 1.0)], ids=["synchronize", "host runs ahead", "both"])
@pytest.mark.parametrize("step_s", [0.2, 10.0])
def test_the_delay_of_the_next_steps_counts_although_every_step_seemed_free(step_s, delays):
    training = Training(step_s, waited_s=step_s / 2000, delays=delays).run(20_000)
    assert training.stall_s == pytest.approx(3.0, abs=0.01)
    assert 3.0 * len(training.copied[7:]) / training.now <= 0.0012


@pytest.mark.parametrize("delays", [(), (0.5,)])
def test_the_interval_is_final_once_the_measuring_has_ended(delays):
    training = Training(waited_s=0.1, delays=delays).run(5)
    assert training.measurements.is_measuring_delay
    while training.measurements.is_measuring_delay:
        training.run(1)
    assert training.step <= 40
    assert training.measurements.wanted_steps() == training.run(500).measurements.wanted_steps()


def test_a_durable_interval_is_provisional_until_a_checkpoint_has_been_timed():
    schedule = Schedule(CheckpointSettings("n0", save="s", save_interval="auto"), lambda *_: None)
    schedule.begin(RoundContext(0, 1, 7, 1))
    step = 0
    while not schedule.tiers(step):
        step += 1
        schedule.reach(step)
    assert schedule.is_provisional
    schedule.called(SaveId(step, 7, 1), [Tier.DURABLE], CopyKind.DURABLE, 0.0)
    schedule.measurements.note_wait(0.1)
    schedule.settled(SaveId(step, 7, 1), Tier.DURABLE, written=True)
    schedule.reach(step + 1)
    assert not schedule.is_provisional


def test_copies_that_are_free_pause_only_once():
    training = Training().run(200)
    assert training.copied == [1, 2, 3, 4, 5, *range(5 + QUIET_STEPS, 201)]


def test_without_a_gpu_they_do_not_pause():
    training = Training()
    training.measurements.may_pause = False
    assert training.run(50).copied == list(range(1, 51))


@pytest.mark.parametrize(
    "other_s",
    [
        lambda step: 300.0 * (step <= 4),
        lambda step: 60.0 * (step == 6),
        lambda step: 60.0 * (step % 10 == 0),
        lambda step: 60.0 * (step % 5 == 0),
        lambda step: 60.0 * (step % 10 == 6),
        lambda step: 10.0 * (step > 300),
    ],
    ids=["compilation", "pause", "evaluations", "frequent saves", "in step with the copies", "larger batches"],
)
@pytest.mark.parametrize("delay_s", [0.0, 0.3])
def test_other_work_is_not_charged_to_a_copy(other_s, delay_s):
    training = Training(waited_s=0.2, delays=(delay_s,))
    stalls = [training.run(1, other_s).stall_s for _ in range(2000)]
    assert max(stalls) <= 0.2 + delay_s + 1e-6
    assert stalls[-1] == pytest.approx(0.2 + delay_s)


@pytest.mark.parametrize(("delay_s", "least_s", "most_s"), [(0.0, 0.09, 0.12), (3.0, 2.4, 3.6)])
def test_noise_neither_hides_a_delay_nor_passes_for_one(delay_s, least_s, most_s):
    found = []
    for seed in range(20):
        noise = random.Random(seed)
        training = Training(waited_s=0.1, delays=(delay_s,))
        found.append(training.run(2000, lambda step, noise=noise: noise.expovariate(1 / 0.2)).stall_s)
    assert sum(least_s <= stall_s <= most_s for stall_s in found) >= 18, found


@pytest.mark.parametrize("step_s", [0.5, 2, 10, 30])
@pytest.mark.parametrize(("ranks", "least", "most"), [(8, 0.001, 0.002), (8192, 0.004, 0.015)])
def test_the_cost_of_a_healthy_hour_with_its_first_copies(ranks, least, most, step_s):
    training = Training(step_s, waited_s=0.5, history=StandbyHistory(ranks)).run(round(3600 / step_s))
    assert least <= 0.5 * len(training.copied) / 3600 <= most


@pytest.mark.parametrize(("inherited", "wanted"), [(None, [1, 1, 1, 1, 6]), (StandbyCost(0, 0.055, 10.0), [6] * 5)])
def test_a_restart_keeps_the_measurements_and_the_first_two_copies_do_not_count(inherited, wanted):
    training = Training(history=StandbyHistory(8, cost=inherited))
    training.measurements.may_pause = False
    found = []
    for training.waited_s in (9.0, 3.0, 0.055, 0.055, 0.055):
        training.pass_step()
        training.measurements.end_step(training.step, training.now)
        training.copy()
        found.append(training.measurements.wanted_steps())
    assert found == wanted


def test_a_new_process_never_drops_below_the_inherited_cost_before_it_knows_the_delay():
    training = Training(delays=(0.2,), history=StandbyHistory(8, cost=StandbyCost(0, 0.205, 10.0)))
    assert min(training.run(1).stall_s for _ in range(300)) == pytest.approx(0.205)


@pytest.mark.parametrize(("delay_s", "write_blocks_s"), [(3.0, 0.0), (0.0, 10.0)])
def test_the_local_tier_uses_the_same_measurement(monkeypatch, delay_s, write_blocks_s):
    """A blocking write makes only the writes rare, whereas a delay makes all copies rare."""
    schedule = Schedule(CheckpointSettings("n0", local="l", non_persistent_save_interval="auto"), lambda *_: None)
    schedule.begin(RoundContext(0, 1, 7, 1))
    training = Training(delays=(delay_s,))
    training.measurements = schedule.measurements
    schedule.measurements.may_pause = True
    monkeypatch.setattr(schedule_module, "monotonic", lambda: training.now)
    written = []
    for step in range(1, 3001):
        training.pass_step()
        schedule.offer_standbys(is_possible=True)
        schedule.reach(step)
        if schedule.tiers(step):
            written.append(step)
            schedule.called(SaveId(step, 7, 1), [], CopyKind.LOCAL, training.now)
            training.wait()
            schedule.measurements.note_wait(write_blocks_s)
            training.now += write_blocks_s
        elif step - max(training.copied[-1:], default=-1) >= schedule.standby_wish:
            schedule.end_step(step, training.now)
            training.copy()
        schedule.end_step(step, training.now)
    assert schedule.automatic_intervals[Tier.LOCAL] > 100
    assert (schedule.standby_wish > 100) if delay_s else (schedule.standby_wish == 1)
    assert len(written) > 5
