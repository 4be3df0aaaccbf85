"""Each piece of a rehearsal's advice works as written.

A case names a correct script in advised/, and the edits that a user makes on reading the advice. Undoing the edits
gives the faulty script, which must get exactly that advice. The correct script must resume exactly, which one rehearsal
shows for all its cases.
"""

import ast
import re
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path

import msgspec
import pytest

from perdure.cli.rehearse import rehearsal
from perdure.cli.rehearse.advice import Advice
from perdure.cli.rehearse.report import RehearsalReport, format_report

from ..faults.decorated_trainers import MODULES, PRELOADED
from ..warm import WITH_TORCH, WarmPopen

ADVISED = Path(__file__).with_name("advised")
OF_HAND_WRITTEN_LOOPS = r"\bping\b|exact_state|ResumableLoader|\bround\."


@dataclass(frozen=True)
class Script:
    """A correct script. foreign: matches the calls of the other ways in, which its advice must not mention."""

    name: str
    foreign: str
    steps: int = 6
    options: tuple[str, ...] = ()


MODULE = Script("module_level", OF_HAND_WRITTEN_LOOPS + "|perdure.epochs")
EPOCHS = Script("epoch_function", OF_HAND_WRITTEN_LOOPS + "|perdure.steps", steps=12, options=("--sweeps=4",))
PLAIN = Script("plain_state", r"\.steps|\.epochs")
RANDOM = Script("random_steps", r"\.steps|\.epochs")
FRAMEWORK = Script("with_framework", OF_HAND_WRITTEN_LOOPS + r"|\.steps|\.epochs", options=("--framework=lightning",))


@dataclass(frozen=True)
class Case:
    """A faulty script.

    edits: For each text of the correct script, what the faulty one has instead.
    quoted: Words that the advice must contain.
    options: Further options for the faulty script.
    """

    script: Script
    advice: set[Advice]
    edits: dict[str, str]
    result: str = "differs"
    quoted: list[str] = field(default_factory=list)
    options: tuple[str, ...] = ()

    def faulty_source(self):
        source = (ADVISED / f"{self.script.name}.py").read_text()
        for correct, faulty in self.edits.items():
            assert correct in source
            source = source.replace(correct, faulty)
        return source


def not_passed(*names):
    return {f"    {name}={name},\n": "" for name in names}


SAVE = "        if round.checkpointer.due(step):\n            round.checkpointer.save(step, state)\n"
RESTORE = "    done = round.checkpointer.restore(state) or 0\n"
EVALUATE = "    print(toy.validate(model))\n"
UPDATE = "        optimizer.step()\n"
CASES = {
    "variables": Case(
        MODULE,
        {Advice.PASS_BY_NAME},
        not_passed("average", "noise", "X", "baseline"),  # the loop restores the other three by itself
        quoted=["Not restored: X. Add `X=X` to the arguments of perdure.steps."],
    ),
    "end of the loop": Case(MODULE, {Advice.PASS_BY_NAME}, not_passed("stale"), quoted=["`stale=stale`"]),
    "variable of the first step": Case(
        MODULE,
        {Advice.ASSIGN_BEFORE, Advice.PASS_BY_NAME},
        not_passed("first_loss") | {"first_loss = None\n": ""},
        quoted=["`first_loss=first_loss`"],
    ),
    "error after a restart": Case(
        MODULE,
        {Advice.PASS_IN_DICT},
        not_passed("first") | {'first = {"norm": None}': "first_norm = None", 'first["norm"]': "first_norm"},
    ),
    "closure": Case(
        MODULE,
        {Advice.PASS_IN_DICT},
        not_passed("calls")
        | {
            'calls = {"count": 0}\n': "",
            "decay = make_decay(calls)": "decay = make_decay(0)",
            'calls["count"] += 1': "nonlocal calls; calls += 1",
            'calls["count"]': "calls",
        },
    ),
    "iterator": Case(
        MODULE,
        {Advice.PASS_LOADER},
        not_passed("loader") | {"(x, y) in loop:": "(x, y) in zip((step for step, _ in loop), [*loader] * 2):"},
    ),
    "caught exception": Case(MODULE, {Advice.RERAISE}, {"        raise\n": ""}),
    "existing directory": Case(MODULE, {Advice.MAKE_REPEATABLE}, {", exist_ok=True": ""}, "inconclusive"),
    "unseeded": Case(MODULE, {Advice.SEED}, {"default_rng(0)": "default_rng()"}, "nondeterministic"),
    "two steps": Case(MODULE, {Advice.TRAIN_LONGER}, {"    100,": "    2,"}, "inconclusive"),
    "no loop": Case(
        MODULE,
        {Advice.USE_LOOP},
        {"loop = perdure.steps(\n    100,": "perdure.resilient(lambda round: 0)()\nloop = enumerate(loader, 1)\ndict("},
        "inconclusive",
    ),
    "variables of a method": Case(
        EPOCHS,
        {Advice.PASS_BY_NAME},
        {", best=best, decay=self.decay": ""},
        quoted=["best=best", "decay=self.decay", "to the arguments of perdure.epochs."],
        options=("--sweeps=1",),
    ),
    "remarks": Case(
        EPOCHS,
        {Advice.RAISE_SWEEPS, Advice.SHORTEN_INTERVALS, Advice.DROP_REFERENCES},
        {
            "epoch % 2 == 1": "epoch % 9 == 8",
            "toy.mlp()\n": "toy.mlp()\n        import atexit; atexit.register(model.cpu)\n",
            "Trainer().fit()": "perdure.resilient(lambda round: Trainer().fit())()",  # only a reused process can leak
        },
        "exact",
        options=("--sweeps=1",),
    ),
    "number": Case(
        PLAIN,
        {Advice.ADD_TO_STATE},
        {'values = {"baseline": 1.0}': "baseline = 1.0", ', "values": values': "", 'values["baseline"]': "baseline"},
        quoted=["Add baseline to"],
    ),
    "attributes": Case(
        PLAIN,
        {Advice.EXTEND_STATE_DICT},
        {', "count": self.count': "", "get_extra_state": "unused", "set_extra_state": "also_unused"},
        quoted=["model.temperature, warmup.count"],
    ),
    "evaluation mode": Case(PLAIN, {Advice.CALL_TRAIN}, {"            model.train()\n": ""}),
    "loader": Case(
        PLAIN,
        {Advice.WRAP_LOADER},
        {
            "    loader = perdure.ResumableLoader(loader)\n": "",
            ' "loader": loader,': "",
            "loader.cycle()": "loader * 2",
        },
    ),
    "early save": Case(PLAIN, {Advice.ORDER_CALLS, Advice.ADD_TO_STATE}, {SAVE: "", UPDATE: SAVE + UPDATE}),
    "no generators": Case(RANDOM, {Advice.USE_EXACT_STATE}, {"perdure.exact_state": "dict"}),
    "early restore": Case(RANDOM, {Advice.ORDER_CALLS}, {EVALUATE + RESTORE: RESTORE + EVALUATE}),
    "no restore": Case(RANDOM, {Advice.RESTORE}, {RESTORE: "    done = 0\n"}, "inconclusive"),
    "no save": Case(RANDOM, {Advice.SAVE_WHEN_DUE, Advice.RESTORE}, {SAVE: ""}, "inconclusive"),
    "no ping": Case(RANDOM, {Advice.PING}, {"        round.ping(step)\n": ""}, "inconclusive"),
    "ping within the epoch": Case(RANDOM, {Advice.PING}, {"ping(step)": "ping(step % 3)"}, "inconclusive"),
    "global under a framework": Case(
        FRAMEWORK,
        {Advice.KEEP_IN_MODEL},
        {
            '        self.register_buffer("seen", torch.zeros(()))\n': "",
            "self.seen += 1": "global seen; seen += 1",
            "self.seen": "seen",
            "torch.manual_seed": "seen = 0\ntorch.manual_seed",
        },
        quoted=["Keep seen in"],
    ),
}
IN_EVERY_RUN = ("variables", "no ping", MODULE.name, EPOCHS.name)


def parameter(name, value, script):
    marks = [pytest.mark.fault]
    if name not in IN_EVERY_RUN:
        marks.append(pytest.mark.release)
    if script is FRAMEWORK:
        marks.append(pytest.mark.xdist_group("integrations"))
    return pytest.param(value, id=name.replace(" ", "_"), marks=marks)


def advice_in(text):
    return {advice for advice in Advice if re.search(".+".join(map(re.escape, re.split(r"{\w+}", advice.value))), text)}


@pytest.fixture
def printed(rehearse, work, monkeypatch):
    """Return a function that rehearses a source text, requires the given result, and returns the printed report."""

    def run(result, script, source, options=()):
        if script is FRAMEWORK:
            if missing := [name for name in MODULES if not find_spec(name)]:
                pytest.skip(f"not installed: {missing}")
            monkeypatch.setattr(WarmPopen, "imports", (*WITH_TORCH, *PRELOADED))
        (work / "train.py").write_text(source)
        report = rehearse(result, "train.py", steps=script.steps, options=[*script.options, *options])
        report["output"] = ""
        return " ".join(format_report(msgspec.convert(report, RehearsalReport)).split())

    return run


def test_every_piece_of_advice_has_a_case():
    assert {advice for case in CASES.values() for advice in case.advice} == set(Advice)
    for case in CASES.values():
        ast.parse(case.faulty_source())


def test_a_rehearsal_takes_all_its_advice_from_the_table():
    nodes = list(ast.walk(ast.parse(Path(rehearsal.__file__).read_text())))
    fixes = [node.value for node in nodes if isinstance(node, ast.keyword) and node.arg == "fix"]
    fixes += [node.value for node in nodes if isinstance(node, ast.Assign) and "fix" in ast.unparse(node.targets[0])]
    assert not [part.value for fix in fixes for part in ast.walk(fix) if isinstance(part, ast.Constant)]


@pytest.mark.parametrize("case", [parameter(name, case, case.script) for name, case in CASES.items()])
def test_the_faulty_script_gets_the_advice(printed, case):
    text = printed(case.result, case.script, case.faulty_source(), case.options)
    if case.result != "exact":
        text = text.partition("likely fix")[2]
    assert advice_in(text) == case.advice, text
    assert [words for words in case.quoted if words not in text] == [], text
    assert not re.search(case.script.foreign, text)


@pytest.mark.parametrize(
    "script", [parameter(script.name, script, script) for script in (MODULE, EPOCHS, PLAIN, RANDOM, FRAMEWORK)]
)
def test_the_script_that_follows_the_advice_is_exact(printed, script):
    """No remark remains for the epoch loop, so the lines before and after its batch loop have had their faults too."""
    text = printed("exact", script, (ADVISED / f"{script.name}.py").read_text())
    followed = {advice for case in CASES.values() if case.script is script for advice in case.advice}
    assert not advice_in(text) & followed, text
