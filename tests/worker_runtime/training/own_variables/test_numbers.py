"""The numbers that a script has not passed to its loop. tests/faults/loops/test_own_variables.py has the real jobs."""

import signal
import time
from time import monotonic as now
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from ..loop.runs import Run, build, update, weights

updates = 0


def count_update():
    global updates
    updates += 1


def with_variables(round):
    global updates
    updates = 0
    tokens, best, total, state = 0, None, torch.zeros(()), SimpleNamespace(seen=np.int64(0))
    alias = [total]
    for step, _ in round.steps(5):
        if tokens == 0:
            smooth = 1.0
        smooth = 0.5 * smooth + step
        tokens += 7
        if step == 2:
            best = torch.tensor(0.25)
        total += step
        state.seen += 1
        count_update()
    return tokens, smooth, best.item(), alias[0].item(), state.seen, updates, step


class Trainer:
    def __init__(self, round):
        self.model, self.optimizer, self.loader = build()
        self.global_step = 0
        self.fit(round)

    def train_one_epoch(self, loader, rate):
        for batch in loader:
            self.global_step += 1
            self.optimizer.param_groups[0]["lr"] = rate / self.global_step
            update(self.model, self.optimizer, batch)

    def fit(self, round):
        rate = 0.1
        for _, loader in round.epochs(3, model=self.model, optimizer=self.optimizer, loader=self.loader):
            rate /= 1 + self.global_step
            self.train_one_epoch(loader, rate)
            rate += 0.01


def in_a_class(round):
    trainer = Trainer(round)
    return trainer.global_step, weights(trainer.model)


def at_module_level(round):
    source = """
def report():
    return previous
previous, sums = 0, 0
for step, _ in round.steps(5):
    sums += report()
    previous = step
"""
    variables = {"round": round, "__name__": "script"}
    exec(source, variables)
    return variables["sums"]


@pytest.mark.parametrize("train", [with_variables, in_a_class, at_module_level])
def test_a_resume_from_any_boundary_has_the_same_numbers(train):
    first = Run(train)
    for step in first.saved:
        assert Run(train, first.saved, step).result == first.result


def test_a_number_stays_in_the_checkpoints_after_its_restore():
    def train(round):
        decays = 0
        for step, _ in round.steps(6):
            decays += step == 1
        return decays

    second = Run(train, {2: Run(train).saved[2]}, 2)
    assert Run(train, second.saved, 4).result == 1


def seconds_since(start):
    return now() - start


@pytest.mark.parametrize("loop", ["steps", "epochs"])
def test_times_and_signals_belong_to_one_job(loop):
    def train(round):
        def note_signal(number, _):
            nonlocal received
            received = number

        def in_steps():
            nonlocal spent, remaining, count
            for _ in round.steps(4):
                seen.append((spent, remaining, received))
                began, count = now(), count + 1
                spent += seconds_since(began)
                remaining -= 1 + int(time.process_time())
                signal.raise_signal(signal.SIGUSR2)

        def in_epochs():
            nonlocal spent, remaining, count
            for _, batches in round.epochs(1, loader=range(4)):
                for _ in batches:
                    seen.append((spent, remaining, received))
                    began, count = now(), count + 1
                    spent += seconds_since(began)
                    remaining -= time.process_time()
                    torch.ones((), requires_grad=True).backward()
                    signal.raise_signal(signal.SIGUSR2)

        spent, remaining, received, count, seen = 0.0, 60, 0, 0, []
        previous = signal.signal(signal.SIGUSR2, note_signal)
        try:
            {"steps": in_steps, "epochs": in_epochs}[loop]()
        finally:
            signal.signal(signal.SIGUSR2, previous)
        return seen[0], count

    assert Run(train, Run(train).saved, 2).result == ((0.0, 60, 0), 4)


def test_a_flag_and_the_numbers_of_a_buffer_stay_as_the_set_up_leaves_them():
    class Buffer:
        def __init__(self):
            self.items, self.size = [], 0

        def add(self, item):
            self.items.append(item)
            self.size += 1

    def train(round):
        is_open, openings, buffer = False, [], Buffer()
        for step, _ in round.steps(4):
            if not is_open:
                is_open = True
                openings.append(step)
            buffer.add(np.zeros(777))
        return openings, buffer.size

    assert Run(train, Run(train).saved, 2).result == ([1, 3], 2)


def test_a_later_job_keeps_its_options_and_learns_which_number_has_come_back(capfd):
    def train(round, rate=8.0, decay=0.5):
        for _ in round.steps(3):
            rate *= decay
        return rate

    assert Run(lambda round: train(round, 100.0, 0.1), Run(train).saved, 2).result == 0.2
    assert "rate is restored to 2.0, although this job starts with 100.0" in capfd.readouterr().err


def test_a_job_that_continues_after_a_break_names_the_counters_that_may_end_it(capfd):
    def train(round):
        bad_steps = 0
        loop = round.steps()
        loop.continue_after_break()
        for _ in loop:
            bad_steps += 1  # noqa: SIM113
            if bad_steps >= 2:
                break

    Run(train, Run(train).saved, 2)
    assert '"bad_steps": continues from the job that has left the loop' in capfd.readouterr().err


def test_a_checkpoint_without_the_record_resumes_with_the_numbers_of_the_set_up():
    def train(round):
        count = 0
        for _ in round.steps(4):
            count += 1
        return count

    saved = Run(train).saved
    del saved[3]["perdure_own"]
    assert Run(train, saved, 3).result == 1


def test_an_object_with_only_numbers_comes_back_unless_it_is_a_timer():
    class Counting:
        def __init__(self, clock=None):
            self.calls, self.began, self.log, self.clock = 0, None, print, clock

        def __call__(self):
            self.calls += 1
            if self.clock and self.began is None:
                self.began = self.clock()

    def train(round):
        stopper, timer = Counting(), Counting(time.monotonic)
        for _ in round.steps(4):
            stopper()
            timer()
        return stopper.calls, timer.calls

    assert Run(train, Run(train).saved, 3).result == (4, 1)
