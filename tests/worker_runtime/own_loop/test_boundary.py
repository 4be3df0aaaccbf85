"""Where the step boundary is found in loops of many shapes.

A trace has U for an update, R for a record, F for a finished step and X for an abandoned one. Small letters are the
trainer's code, of which `c` changes the state.
"""

import inspect
import sys
from contextlib import ExitStack, contextmanager, nullcontext

import pytest

from perdure.worker_runtime.own_loop.boundary import BoundarySearch, enclosing_loops


class Trace:
    def __init__(self):
        self.text, self.search = "", None

    def __call__(self, letter):
        self.text += letter

    def record(self):
        self("R")

    def finish(self):
        self("F")

    def abandon(self, why):
        self("X")

    def copy_deferred(self):
        pass

    def small_state(self):
        return self.text.count("c")

    def items(self, count=2):
        for each in range(count):
            self("n")
            yield each + 1

    @contextmanager
    def update(self):
        yield
        self("U")
        self.search = BoundarySearch(enclosing_loops(inspect.currentframe(), Trace.run.__code__), self)
        self.search.start()

    def step(self):
        with ExitStack() as stack:
            stack.enter_context(self.update())

    def run(self, trainer):
        trainer(self)
        return self.text


def flat(t):
    """naUeeRF naUeeRF"""
    for _ in t.items():
        t("a")
        with t.update():
            pass
        for _ in range(2):
            t("e")


def condition_fetches(t):
    """nURF nUeRF"""
    items = t.items()
    while item := next(
        items,
        None,
    ):
        t.step()
        if item == 1:
            continue
        t("e")


def endless(t):
    """UeRF UeX"""
    while True:
        with (
            nullcontext(),
            t.update(),
        ):
            pass
        t("e")
        if "F" in t.text:
            break


def handlers(t):
    """UhfeRF UfeRF"""
    for number in range(2):
        try:
            t.step()
            1 / number
        except ZeroDivisionError:
            t("h")
        finally:
            t("f")
        t("e")


def one_epoch(t):
    for _ in t.items():
        t.step()


def epochs(t):
    """nURnF UReF nURnF URcX"""
    for letter in "ec":
        for _ in t.items():
            t.step()
        t(letter)


def epochs_in_a_function(t):
    """nURnF UReF nURnF URcX"""
    for letter in "ec":
        t(one_epoch(t) or letter)


def epoch_ends_by_break(t):
    """naURnF aURncX"""
    for _ in range(1):
        for item in t.items(5):
            if item == 3:
                break
            t("a")
            if item == 9:
                raise ValueError
            t.step()
        t("c")


def phases(t):
    """nURnF URXe"""
    for _ in range(1):
        for phase in ("train", "validate"):
            one_epoch(t) if phase == "train" else t("e")


def micro_batches(t):
    """URcRF URcRF"""
    for _ in range(2):
        for micro in range(2):
            if micro == 1:
                t.step()
        t("c")
        t.search.note_checkpoint()


def generator(t):
    """UeRF UeRX"""

    def steps():
        for _ in range(2):
            t.step()
            yield

    for _ in steps():
        t("e")


def no_loop(t):
    """UX"""
    t.step()


TRAINERS = [flat, condition_fetches, endless, handlers, epochs, epochs_in_a_function, epoch_ends_by_break, phases]


@pytest.mark.parametrize("trainer", [*TRAINERS, micro_batches, generator, no_loop])
def test_the_boundary_follows_all_code_of_the_step_and_precedes_the_next_item(trainer):
    tracer = sys.gettrace()
    assert Trace().run(trainer) == trainer.__doc__.replace(" ", "")
    assert sys.gettrace() is tracer


def test_another_tracer_gets_the_same_events():
    def events_with(trace):
        def tracer(frame, event, argument):
            if frame.f_code is flat.__code__:
                events.append((event, frame.f_lineno))
                return tracer
            return None

        events, before = [], sys.gettrace()
        sys.settrace(tracer)
        try:
            trace.run(flat)
        finally:
            sys.settrace(before)
        return events

    watched, alone = Trace(), Trace()
    alone.update = nullcontext
    assert events_with(watched) == events_with(alone) != []
    assert watched.text == flat.__doc__.replace(" ", "")
