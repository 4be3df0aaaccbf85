"""The decisions of a rehearsal, with a simulated script."""

import itertools

import pytest

from perdure.cli.rehearse.rehearsal import rehearse
from perdure.cli.rehearse.report import format_report
from perdure.cli.rehearse.runs import ScriptRun
from perdure.worker_runtime.rehearsal.records import FaultRecord, Fingerprint, SourceLine, StepRecord, Way, WayRecord

EVALUATION = 99


class Script:
    """Runs `lines` lines in every step, and line EVALUATION in every tenth."""

    steps, lines, injects, resumes, catches, code, ends_early = 30, 5, True, True, False, 0, False

    way = Way.LOOP

    def __init__(self, entries=lambda script: {}, **options):
        self.entries, self.titles = entries, []
        vars(self).update(options)

    def __call__(self, title, faults, last_step):
        self.titles.append(title)
        pending = {each.step: each for each in faults if self.injects}
        run, clock, began, seconds = (
            ScriptRun(code=self.code if faults else 0, reason="why"),
            itertools.count(1),
            0,
            None,
        )
        run.records.append(WayRecord(0, 0, self.way, "perdure.steps"))
        self.step, self.faults = 0, []
        while self.step < self.steps - (self.ends_early and bool(faults)) * 3:
            self.step += 1
            numbers = [*range(1, self.lines + 1), *[EVALUATION] * (self.step % 10 == 0)]
            visits = [(SourceLine("train.py", each), 1, True) for each in numbers]
            entries = self.entries(self)
            entries.setdefault("trained", {"model.weight", "model.bias"})
            entries["state"] = {"model.weight": f"#{self.step} (float32)"} | entries.get("state", {})
            run.records.append(StepRecord(next(clock), 0, self.step, Fingerprint(**entries), began, seconds, visits))
            seconds = 1
            if fault := pending.pop(self.step, None):
                run.records.append(FaultRecord(next(clock), 0, fault))
                self.faults.append(fault)
                if not (self.catches and fault.kind == "exception"):
                    began, seconds, self.step = next(clock), None, self.step * self.resumes
        return run


@pytest.mark.parametrize("steps", [3, 4, 5, 8, 30])
@pytest.mark.parametrize("lines", [0, 5])
def test_every_kind_of_fault_fits_into_a_short_script(steps, lines):
    report = rehearse(Script(steps=steps, lines=lines), 1)
    assert report.result == "exact"
    assert {each.kind for each in report.faults} == {"exception", "kill", "stop"}


def test_the_stop_precedes_an_evaluation():
    assert [each.after_step for each in rehearse(Script(), 1).faults if each.kind == "stop"] == [19]


def test_further_runs_are_only_for_untested_lines():
    short, long = Script(), Script(lines=40)
    assert rehearse(short, 3).untested_lines == rehearse(long, 3).untested_lines == []
    assert (len(short.titles), len(long.titles)) == (2, 3)
    untested = rehearse(long, 1).untested_lines
    assert untested
    assert f"train.py:{EVALUATION}" not in untested


@pytest.mark.parametrize(
    ("script", "result", "words"),
    [
        (Script(steps=2), "inconclusive", "at least 3"),
        (Script(injects=False), "inconclusive", "never resumed"),
        (Script(resumes=False), "inconclusive", "never resumed"),
        (Script(catches=True), "inconclusive", "after an exception"),
        (Script(lambda _: {"state": {"model.weight": "#0 (float32)"}}), "inconclusive", "nothing to compare"),
        (Script(code=97), "refused", "why"),
        (Script(code=93), "differs", "did not recover"),
        (Script(ends_early=True), "differs", "ended after step 27"),
    ],
)
def test_exact_needs_proof(script, result, words):
    report = rehearse(script, 3)
    assert report.result == result
    assert words in report.summary
    assert "exact:" not in format_report(report)


def test_a_difference_names_its_fault_even_if_the_weights_vary():
    def entries(script):
        skipped = any(each.line and each.line.number == EVALUATION for each in script.faults)
        return {"state": {"model.weight": f"#{len(script.titles)} (float32)", "optimizer.lr": str(skipped)}}

    script = Script(entries)
    report = rehearse(script, 3)
    assert (report.result, report.difference.entry, report.cause.line) == ("differs", "optimizer.lr", EVALUATION)
    assert report.difference.step == report.cause.after_step + 1
    assert script.titles[-1] == "second undisturbed run"
    assert all(words in format_report(report) for words in ("train.py:99", "True instead of False", "closure"))


def test_a_hand_written_loop_that_changes_its_mode_is_advised_to_call_train():
    def entries(it):
        return {"state": {"model.bias": str(len(it.faults))}, "values": {"model.training": str(it.step < 2)}}

    assert "train()" in rehearse(Script(entries, way=Way.HAND_WRITTEN), 1).fix
    assert "train()" not in rehearse(Script(entries), 1).fix


def test_variation_that_begins_after_the_first_fault_is_not_blamed_on_it():
    script = Script(lambda it: {"state": {"model.bias": f"#{it.step > 28 and len(it.titles)} (float32)"}})
    assert rehearse(script, 3).result == "nondeterministic"


def with_clock(script, **state):
    return {"state": {"envs.start_times": f"#{script.step / len(script.titles)} (float64)", **state}}


def test_a_clock_in_an_array_is_no_nondeterminism_and_hides_no_wrong_resume():
    report = rehearse(Script(with_clock), 1)
    assert (report.result, report.varying) == ("exact", ["envs"])
    report = rehearse(Script(lambda it: with_clock(it, **{"envs.episodes": str(len(it.faults))})), 1)
    assert (report.result, report.difference.entry) == ("differs", "envs.episodes")
    assert rehearse(Script(with_clock, ends_early=True), 1).result == "differs"


def test_copies_of_weights_that_are_keyed_by_an_id_are_no_nondeterminism():
    """Lightning's `ModelPruning` keeps such copies."""

    def entries(it):
        name = f"pruning._original_layers.{len(it.titles)}.weight"
        return {"outside": {name: f"#{it.step} (float32)"}, "trained": {"model.weight", name}}

    assert rehearse(Script(entries), 1).result == "exact"


def test_without_weights_any_array_that_varies_may_be_the_result():
    assert rehearse(Script(lambda it: with_clock(it) | {"trained": set()}), 1).result == "nondeterministic"


def test_timers_sums_and_temporary_copies_are_only_listed():
    def entries(it):
        return {
            "state": {"timer.seconds": str(it.step / len(it.titles))},
            "outside": {"copy.weight": str(it.step + (it.step < 30) * len(it.faults))},
            "values": {"total": str(it.step + len(it.faults))},
        }

    script = Script(entries)
    report = rehearse(script, 3)
    assert (report.result, report.varying, report.not_restored) == ("exact", ["timer"], ["copy", "total"])
    assert len(script.titles) == 2
