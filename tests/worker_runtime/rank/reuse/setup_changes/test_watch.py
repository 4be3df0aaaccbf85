"""Runs scripts in simulated rounds: what set-up overwrites is applied once, and caches, counters and flags last."""

import contextlib
import functools
import gc
import importlib
import itertools
import re
import sys
import textwrap
import weakref
from types import ModuleType, SimpleNamespace

import pytest

from perdure.worker_runtime.rank.reuse.setup_changes import own_code
from perdure.worker_runtime.rank.reuse.setup_changes.watch import SetupRepeated, SetupWatch

from .....integrations.extra_packages import python_path

HEAD = """
import argparse, collections, dataclasses, functools, os, random, sys, types
class Model:
    def __init__(self, inner=None):
        self.inner, self.weights = inner, bytearray(8)
"""


class Process:
    """Runs the function `setup(world, ...)` of a script once in each round. `ARGS` are its further arguments."""

    def __init__(self, script, *, is_replaceable=True):
        self.script = script
        self.warnings = []
        self.doubts = []
        self.restarts = 0
        self._is_replaceable = is_replaceable
        self._arguments = getattr(script, "ARGS", ())
        call = functools.partial(script.setup, None, *self._arguments)
        self.watch = SetupWatch(call, self.warnings.append)

    def attempt(self, world=2):
        self.watch.begin_round((0, world), ["RANK"], self.doubts.append, is_replaceable=self._is_replaceable)
        try:
            value = self.script.setup(world, *self._arguments)
            self.watch.on_loop()
            getattr(self.script, "train", lambda: None)()
            return value
        finally:
            self.watch.end_round(has_own_fault=not isinstance(sys.exception(), InterruptedError))

    def round(self, world=2):
        """Return what the set-up has returned in the next round that trains."""
        try:
            return self.attempt(world)
        except SetupRepeated:
            self.restarts += 1
        assert not self.watch.why_replace()
        return self.attempt(world)


@pytest.fixture
def start(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "argv", ["train.py", "--fast"])
    monkeypatch.setenv("BATCH", "8")
    monkeypatch.setattr(SetupWatch, "_counters", set())
    monkeypatch.syspath_prepend(tmp_path)
    is_source = own_code._is_source  # the modules of the test suite would count as the user's
    monkeypatch.setattr(
        own_code, "_is_source", lambda module: module is sys.modules.get("late_config") and is_source(module)
    )

    def start(top, body="", **options):
        script = ModuleType("script")
        monkeypatch.setitem(sys.modules, "script", script)
        source = HEAD + textwrap.dedent(top)
        if body:
            source += f"\ndef setup(world, *given):\n{textwrap.indent(textwrap.dedent(body), '    ')}"
        exec(source, vars(script))
        return Process(script, **options)

    yield start
    sys.modules.pop("late_config", None)


OPTIONS = {
    "global": ("n = 8", "global n; n //= world; return n"),
    "namespace": ("ARGS = [argparse.Namespace(lr=0.1)]", "given[0].lr *= world; return given[0].lr"),
    "nested": ("c = {'a': ({'b': [1.0, 'x']},)}", "c['a'][0]['b'][0] *= world; return c['a'][0]['b'][0]"),
    "popped": ("c = collections.OrderedDict(name='adam')", "return c.pop('name')"),
    "appended": ("layers = [8]", "layers.append(world); return len(layers)"),
    "shuffled": ("order = list(range(9))", "random.Random(1).shuffle(order); return tuple(order)"),
    "reordered objects": ("layers = [Model(i) for i in range(40)]", "layers.reverse(); return layers[0].inner"),
    "text": ("out = 'runs'", "global out; out += '/a'; return out"),
    "one more": ("classes = 10", "global classes; classes += 1; return classes"),
    "from zero": ("offset = 0", "global offset; offset += 5 * world; return offset"),
    "class": ("class C: lr = 0.1", "C.lr *= world; return C.lr"),
    "inherited": ("class C: lr = 0.1\nc = C()", "c.lr *= world; return c.lr"),
    "slots": (
        "@dataclasses.dataclass(slots=True)\nclass C:\n    lr: float = 0.1\nc = C()",
        "c.lr *= world; return c.lr",
    ),
    "replaced": (
        "@dataclasses.dataclass(frozen=True)\nclass C:\n    lr: float = 0.1\nc = C()",
        "global c; c = dataclasses.replace(c, lr=c.lr * world); return c.lr",
    ),
    "beside a model": ("c = {'model': Model(), 'n': 8}", "c['n'] //= world; return c['n']"),
    "beside data": (
        "c = types.SimpleNamespace(rows={i: dict.fromkeys(range(900)) for i in range(12)}, options={'n': 8})",
        "c.options['n'] //= world; return c.options['n']",
    ),
    "method": (
        "class T:\n    n = None\n    def run(self, world):\n        self.n //= world\n        return self.n\n"
        "def make():\n    t = T(); t.n = 8\n    return t.run\nsetup = make()",
        "",
    ),
    "closure": (
        "def make(n):\n    def run(world):\n        nonlocal n\n        n //= world\n        return n\n    return run\n"
        "setup = make(8)",
        "",
    ),
    "default": ("def setup(world, c={'n': 8}):\n    c['n'] //= world\n    return c['n']", ""),
    "argv": ("", "sys.argv = [*sys.argv, str(world)]; return tuple(sys.argv)"),
    "generator": ("rng = random.Random(3)", "return rng.random()"),
    "trained too": ("lr = 0.1\ndef train():\n    global lr; lr *= 0.9", "global lr; lr *= world; return lr"),
    "rank 1's seed": ("ARGS = [argparse.Namespace(seed=0)]", "given[0].seed += world - 1; return given[0].seed"),
    "attrs": ("import attrs\n@attrs.define\nclass C:\n    n: int = 8\nc = C()", "c.n //= world; return c.n"),
    "pydantic": (
        "import pydantic\nclass C(pydantic.BaseModel, extra='allow'):\n    n: int = 8\nc = C(lr=0.1)",
        "c.n //= world; c.lr *= world; return c.n, c.lr",
    ),
    "guarded": (
        "lr, done = 0.1, False",
        "global lr, done\nif not done:\n    lr *= world\n    done = True\nreturn lr",
    ),
    "guarded by an attribute": (
        "args = argparse.Namespace(lr=0.1)",
        "if not getattr(args, 'is_scaled', False):\n    args.lr *= world\n    args.is_scaled = True\nreturn args.lr",
    ),
    "set with a cache": (
        "size, tokens = 5, None",
        "global size, tokens\nif tokens is None:\n    tokens, size = Model(), 7\nreturn size",
    ),
    "with others": (
        "lr, attempts, data = 0.1, 0, None",
        "global lr, attempts, data; lr *= world; attempts += 1; data = data or Model(); return lr",
    ),
}
NEEDS_A_RESTART = {
    "environment": ("", "os.environ['BATCH'] = str(int(os.environ['BATCH']) // world); return os.environ['BATCH']"),
    "wrapped": ("data = base = Model()", "global data; data = Model(data); return data.inner is base"),
    "guarded by a return": (
        "lr, done = 0.1, False",
        "global lr, done\nif done:\n    return lr\nlr *= world\ndone = True\nreturn lr",
    ),
    "in a cache": ("c = None", "global c; c = c or {'n': 8}; c['n'] //= world; return c['n']"),
    "shifted default": (
        "ARGS = [argparse.Namespace()]",
        "n = getattr(given[0], 'n', 7)\ngiven[0].n = n + world; return n",
    ),
    "sharded cache": (
        "rows = None",
        "global rows\nif rows is None:\n    rows = list(range(64))\nrows = rows[::world]\nreturn len(rows)",
    ),
    "wrapped cache": (
        "class T:\n    data = None\n    def load(self):\n        self.data = self.data or Model()\n"
        "    @classmethod\n    def wrap(cls, t):\n        t.data = Model(t.data)\nt = T()",
        "t.load(); t.wrap(t); return t.data.inner.inner",
    ),
    "through a helper": (
        "rows = None\ndef shard(world):\n    return (rows or list(range(64)))[::world]",
        "global rows; part = shard(world)\nrows = part; return len(rows)",
    ),
    "extended": ("files = []", "files.extend(['a', 'b']); return len(files)"),
    "extended by much": ("files = []", "files.extend(range(5000)); return len(files)"),
    "summed": ("import numpy; counts = numpy.zeros(200)", "counts[7] += world; return counts.sum()"),
    "scaled default": ("lr = None", "global lr; lr = (lr or 0.1) * world; return lr"),
}
CASES = OPTIONS | NEEDS_A_RESTART


@pytest.mark.parametrize("name", CASES)
def test_every_round_trains_with_the_values_of_the_first(start, name):
    process = start(*CASES[name])
    first, *later = (process.round() for _ in range(4))
    assert later == [first] * 3
    assert process.restarts == (name in NEEDS_A_RESTART)


@pytest.mark.parametrize("world", [1, 4])
@pytest.mark.parametrize("name", [name for name in CASES if name not in ("beside data", "in a cache")])
def test_another_world_has_the_values_of_a_new_process(start, monkeypatch, name, world):
    expected = start(*CASES[name]).round(world)
    monkeypatch.setattr(sys, "argv", ["train.py", "--fast"])
    monkeypatch.setenv("BATCH", "8")
    process = start(*CASES[name])
    process.round(2)
    assert [process.round(world), process.round(world)] == [expected] * 2


@pytest.mark.parametrize(
    ("top", "body"),
    [
        ("import numpy; rng = numpy.random.default_rng(3)", "return rng.random()"),
        ("import numpy; rng = numpy.random.RandomState(3)", "return rng.random()"),
        ("import torch; rng = torch.Generator()", "return torch.rand(1, generator=rng).item()"),
    ],
)
def test_the_generator_of_a_library_is_put_back(start, top, body):
    process = start(top, body)
    assert process.attempt() == process.attempt() == process.attempt()


def test_a_toggled_flag_is_an_option(start):
    process = start("flip = False", "global flip; flip = not flip; return flip")
    assert [process.round() for _ in range(3)] == [True] * 3


def test_a_computed_default_follows_the_world(start):
    process = start("batch = None", "global batch; batch = batch or 64 // world; return batch")
    assert [process.round(world) for world in (2, 2, 4, 4)] == [32, 32, 16, 16]
    assert process.restarts == 0


def test_caches_counters_flags_and_records_last(start):
    top = """
        attempts, loads, tokens, left, data, started, is_first = 0, [0], 0, 5, None, None, True
        cache, worlds, faults, counts, lr = {}, [], [1, 3, 7, 9], collections.Counter(), 0.1
        def train():
            global tokens, left
            tokens += 10
            left -= 1
            faults.pop()
    """
    body = """
        global attempts, data, tokens, started, is_first, lr
        attempts += 1
        counts["rounds"] += 1
        tokens += 10
        lr *= world
        started = object()
        is_first = False
        worlds.append(world)
        os.environ.setdefault("BATCH", "1")
        if data is None:
            data = Model()
            loads[0] += 1
        cache.setdefault("tokenizer", Model())
        return data, cache["tokenizer"]
    """
    process = start(top, body)
    assert process.round() == process.round() == process.round()
    script = process.script
    assert (script.attempts, script.counts["rounds"], script.loads, script.worlds) == (3, 3, [1], [2, 2, 2])
    assert (script.tokens, script.left, script.faults, script.is_first) == (60, 2, [1], False)
    assert (script.lr, process.restarts) == (0.1 * 2, 0)
    process.round(3)
    assert (script.attempts, script.loads, script.worlds, script.tokens) == (4, [2], [2, 2, 2, 3], 80)
    assert process.restarts == 0


@pytest.mark.parametrize(
    "fill", ["shard = Model(world)", "shard.update(a=world)", "shard.update(dict.fromkeys(range(5000), world))"]
)
def test_a_cache_is_filled_again_in_another_world(start, fill):
    read = "return getattr(shard, 'inner', None) or set(shard.values()).pop()"
    process = start("shard, fills = {}, 0", f"global shard, fills\nif not shard:\n    {fill}\n    fills += 1\n{read}")
    assert [process.round(world) for world in (2, 2, 4, 4)] == [2, 2, 4, 4]
    assert (process.script.fills, process.restarts) == (2, 0)


@pytest.mark.parametrize(
    ("top", "body"),
    [
        ("size = 5\n@functools.cache\ndef load():\n    global size; size = 7", "load()"),
        ("shard = []", "shard or shard.append(world)"),
    ],
)
def test_a_change_that_may_be_cached_needs_a_new_process_in_another_world(start, top, body):
    process = start(top, body)
    process.round(2)
    with pytest.raises(SetupRepeated, match="only a new process"):
        process.attempt(4)
    assert process.watch.why_replace()


def test_a_guarded_option_that_the_training_changes_is_not_lost(start):
    top = "lr, done = 1, False\ndef train():\n    global lr; lr *= 3"
    process = start(top, "global lr, done\nif not done:\n    lr *= 8\n    done = True\nreturn lr")
    assert [process.round(), process.round()] == [8, 24]


def test_an_option_that_only_a_later_set_up_changes_loses_the_training_s_change(start):
    process = start("lr = 1.0\ndef train():\n    global lr; lr /= 2", "global lr; lr *= world; return lr")
    assert [process.round(1), process.round(4)] == [1, 4]


def test_an_option_is_verified_in_every_round(start):
    process = start("n, is_done = 8, False", "global n\nif not is_done:\n    n //= world\nreturn n")
    assert [process.round(), process.round()] == [4, 4]
    process.script.is_done = True
    with pytest.raises(SetupRepeated, match="only a new process"):
        process.attempt()


def test_what_an_import_has_registered_stays_in_another_world(start, tmp_path):
    (tmp_path / "late_config.py").write_text("import script\nscript.MODELS['small'] = script.Model\n")
    importlib.invalidate_caches()
    process = start("MODELS = {}", "import late_config; return MODELS['small']")
    assert process.attempt(2) is process.attempt(4)


def test_the_global_generator_and_torchs_wrapper_of_step_are_no_changes_of_the_script(start):
    top = "from random import randint\nimport torch\nclass Own(torch.optim.SGD):\n    def step(self): pass"
    process = start(top, "randint(0, 9); Own([torch.zeros(1)])")
    process.attempt()
    wrapper = process.script.Own.step
    process.attempt()
    assert process.script.Own.step is wrapper
    assert process.warnings == []


def test_a_deeply_nested_tuple_ends_no_round(start):
    start("chain = functools.reduce(lambda tail, item: (item, tail), range(2000))", "pass").attempt()


def test_state_that_set_up_restores_costs_no_restart(start):
    top = """
        state, rng, saved = {"scale": 64.0}, random.Random(1), collections.deque([{}], maxlen=1)
        def train():
            saved.append({"scale": state["scale"] / 2})
            rng.random()
            state["scale"] /= 4
    """
    process = start(top, "state.update(saved[0])\nif saved[0]: rng.seed(state['scale'])\nreturn state['scale']")
    assert [process.round(), process.round(), process.round(), process.restarts] == [64, 32, 16, 0]


def test_a_record_of_large_objects_lasts(start):
    process = start("kept = []", "kept.append(bytearray(8)); return len(kept)")
    assert [process.round(), process.round(), process.round(), process.restarts] == [1, 2, 3, 0]


def test_countdowns_and_progress_last(start):
    top = """
        lives, attempt, state, worlds = 2, 1, None, {}
        def train():
            state["tokens"] += 7
    """
    body = """
        global lives, attempt, state
        lives -= 1
        attempt += 1
        worlds[len(worlds)] = world
        state = state or {"rounds": 0, "tokens": 0}
        state["rounds"] += 1
        state["tokens"] += 7
        return lives > 0, attempt == 3
    """
    process = start(top, body)
    assert [process.round() for _ in range(3)] == [(True, False), (False, True), (False, False)]
    assert process.script.state == {"rounds": 3, "tokens": 42}
    process.round(3)
    assert (process.script.worlds, process.restarts) == ({0: 2, 1: 2, 2: 2, 3: 3}, 0)


@pytest.mark.parametrize("sign", ["ping", "update"])
def test_a_set_up_may_ping_or_update_before_its_change(start, sign):
    process = start("n = 8", "global n; SIGN(); n //= world; return n")
    optimizer = SimpleNamespace(param_groups=[{"lr": 0.1}])
    signs = {"ping": process.watch.on_early_ping, "update": lambda: process.watch._before_update(optimizer)}
    process.script.SIGN = signs[sign]
    assert [process.round(), process.round(), process.restarts] == [4, 4, 0]


def test_a_fault_between_a_ping_in_set_up_and_the_training(start):
    process = start("n, error = 8, [OSError]", "global n; PING(); n //= world\nif error: raise error.pop()\nreturn n")
    process.script.PING = process.watch.on_early_ping
    with pytest.raises(OSError):
        process.attempt()
    assert process.round() == 4


def test_the_variables_of_the_round_are_never_put_back(start, monkeypatch):
    process = start("", "given = os.environ['RANK']; os.environ['RANK'] = '0'; return given")
    for rank, world in (("1", 2), ("0", 1)):
        monkeypatch.setenv("RANK", rank)
        assert process.round(world) == rank


def test_an_interrupt_at_any_line_of_the_review(start):
    def run(line):
        process = start(*OPTIONS["with others"])
        lines = itertools.count()

        def trace(frame, event, _):
            if frame.f_code.co_filename.endswith(("watch.py", "history.py", "check.py")) and next(lines) == line:
                raise InterruptedError
            return trace

        def on_loop(original=process.watch.on_loop):
            sys.settrace(trace)
            try:
                original()
            finally:
                sys.settrace(None)

        process.watch.on_loop = on_loop
        with contextlib.suppress(InterruptedError):
            process.attempt()
        has_interrupted = next(lines) > line
        del process.watch.on_loop
        assert [process.round(), process.round(), process.script.attempts] == [0.2, 0.2, 3]
        return has_interrupted

    assert len(list(itertools.takewhile(run, itertools.count(step=7)))) > 5


@pytest.mark.parametrize(
    ("top", "condition"),
    [
        ("left = 2", "left and (left := left - 1) >= 0"),
        ("left = ['a', 'b']", "left and left.pop()"),
        ("left = 0", "(left := left + 1) < 3"),
    ],
)
def test_a_set_up_that_fails_on_purpose_stops_failing(start, top, condition):
    body = f"global left, n\nn //= world\nif {condition}:\n    raise OSError\nreturn n"
    process = start(f"{top}\nn = 8", body)
    for _ in range(2):
        with pytest.raises(OSError):
            process.attempt()
    assert process.attempt() == 4


@pytest.mark.parametrize(("error", "restarts"), [(OSError, 1), (InterruptedError, 0)])
def test_a_set_up_that_ends_before_its_change(start, error, restarts):
    process = start("n, error = 8, None", "global n\nif error:\n    raise error\nn //= world\nreturn n")
    process.round()
    process.script.error = error
    with pytest.raises(error):
        process.attempt()
    process.script.error = None
    assert [process.round(), process.round()] == [4, 4]
    assert process.restarts == restarts


def test_a_scaled_default_in_the_environment(start, monkeypatch):
    monkeypatch.delenv("BATCH")
    process = start(*(text.replace("['BATCH'])", ".get('BATCH', 8))") for text in CASES["environment"]))
    assert [process.round(), process.round(), process.round()] == ["4"] * 3


def test_values_that_set_up_assigns_anew_cost_no_restart(start):
    top = """
        import time
        began, step, last, model, box = None, 0, None, Model(), [None]
        state = types.SimpleNamespace(model=None)
        steps = iter([1, 100, 200, 300])
        def hook(): pass
        class Latest:
            def __init__(self):
                Latest.instance = self
    """
    body = """
        global began, step, hook, last, model
        began = time.time()
        step = next(steps)
        hook = lambda: world
        assert step == 1 or last is not None
        last = step
        model = Model()
        if world > 1:
            model = Model(model)
        options = types.SimpleNamespace(model="small")
        state.model = Model(options.model)
        box[0] = Model()
        Latest()
    """
    process = start(top, body)
    for _ in range(4):
        process.attempt()


def test_a_module_that_set_up_imports(start, tmp_path):
    (tmp_path / "late_config.py").write_text("n = 8\nattempts = 0\n")
    importlib.invalidate_caches()
    process = start("", "import late_config as c; c.n //= world; c.attempts += 1; return c.n, c.attempts")
    assert [process.round(), process.round()] == [(4, 1), (4, 2)]


def test_a_later_function_shares_the_counters_and_caches_of_an_earlier_one(start):
    process = start("attempts, model = 0, None", "global attempts, model; attempts += 1; model = Model()")
    process.round()
    process.watch.close()
    later = Process(process.script)
    later.attempt()
    later.attempt()
    assert process.script.attempts == 3


def test_an_omegaconf_configuration(start, monkeypatch):
    monkeypatch.syspath_prepend(python_path("hydra"))
    top = """
        from omegaconf import OmegaConf, open_dict
        ARGS = [OmegaConf.create({"optim": {"lr": 0.1, "twice": "${optim.lr}"}, "layers": [8]})]
        OmegaConf.set_struct(ARGS[0], True)
    """
    body = """
        cfg, = given
        cfg.optim.lr *= world
        cfg.layers.append(2)
        with open_dict(cfg):
            cfg.world = world
        return OmegaConf.to_container(cfg, resolve=True)
    """
    process = start(top, body)
    assert process.round() == process.round() == process.round()
    assert process.restarts == 0


CHANGED_DATA = [
    ("data = list(range(5000))", "global data; data = data[::world]"),
    ("import numpy; data = numpy.ones((100, 100))", "global data; data /= 255"),
    ("import numpy; box = Model(); box.data = numpy.ones(10)", "box.data *= 2"),
    ("import numpy; data = numpy.ones(10)\ndef update(p):\n    p.data -= 0.1", "data.fill(random.random())"),
    ("import numpy; data = numpy.ones(1000)", "data[5] *= 2"),
    ("import numpy; ARGS = [numpy.ones(10)]", "given[0][:] *= 2"),
    ("data = list(range(5000))", "data.reverse()"),
    ("import numpy; data = numpy.ones(10)", "data.fill(random.random())"),
]


@pytest.mark.parametrize(("top", "body"), CHANGED_DATA)
def test_data_that_cannot_be_put_back_needs_a_new_process(start, top, body):
    process = start(top, body)
    process.attempt()
    assert not process.watch.why_replace()
    with pytest.raises(SetupRepeated, match=r"data|args"):
        process.attempt()
    assert process.watch.why_replace()
    assert process.doubts == []


@pytest.mark.parametrize(("top", "body"), CHANGED_DATA)
def test_without_a_new_process_changes_of_data_are_doubts(start, top, body):
    process = start(f"{top}\nfiles = []", f"{body}; files.extend('ab'); return len(files)", is_replaceable=False)
    assert [process.round(), process.round(), process.round()] == [2, 2, 2]
    assert re.search("data|args", process.doubts[0])


def test_without_a_new_process_a_cache_of_another_world_is_a_doubt(start):
    top = "data = list(range(5000))\n@functools.cache\ndef prepare():\n    data.reverse()"
    process = start(top, "prepare(); return data[0]", is_replaceable=False)
    assert [process.attempt(2), process.attempt(4)] == [4999, 4999]
    assert "data" in process.doubts[0]


@pytest.mark.parametrize(
    ("first", "change", "world"),
    [
        ("pretrained.pt", "args.load = args.save", 2),
        ("pretrained.pt", "args.load = None", 2),
        (["a.pt", "b.pt"], "args.load.pop()", 2),
        (7, "args.load += 1", 2),
        (None, "args.load = args.save", 4),
        (False, "args.load = True", 4),
    ],
)
def test_a_change_that_may_be_meant_for_later_rounds_is_undone_with_a_warning(start, first, change, world):
    top = f"args, table, attempts = argparse.Namespace(load={first!r}, save='last.pt'), None, 0"
    lasting = "global table, attempts; table = table or Model(); attempts += 1"
    process = start(top, f"{lasting}; seen = repr(args.load); {change}; return seen")
    process.attempt(2)
    assert process.warnings == []
    assert process.attempt(world) == repr(first)
    (warning,) = process.warnings
    assert re.findall(r"args\.load|table|attempts|round\.index", warning) == ["args.load", "round.index"]


@pytest.mark.parametrize("name", ["global", "namespace", "beside a model", "text"])
def test_an_option_that_is_computed_from_itself_is_undone_without_a_warning(start, name):
    process = start(*OPTIONS[name])
    assert process.attempt() == process.attempt()
    assert process.warnings == []


def test_nothing_large_is_kept_alive(start):
    top = """
        teacher, bundle, models, outputs = Model(), {"model": Model()}, [Model()], []
        def train():
            global outputs
            outputs.append(Model())
            WATCH(outputs[0])
            outputs = []
            CHECK()
    """
    process = start(top, "global teacher, bundle; teacher = bundle = None; models.clear(); CHECK()")
    script = process.script
    watched = [weakref.ref(model) for model in (script.teacher, script.bundle["model"], script.models[0])]
    alive = []
    script.WATCH = lambda model: watched.append(weakref.ref(model))
    script.CHECK = lambda: alive.extend(reference() for reference in watched)
    gc.disable()
    try:
        process.attempt()
    finally:
        gc.enable()
    assert alive == [None] * 7


def test_the_work_does_not_depend_on_the_size_of_the_data(start):
    def count_calls(size):
        top = f"data = [0] * {size}; rows = [[{{}}] * 900] * 900; text = 'x' * {size}; cache = {{}}"
        process = start(top, f"cache.update(dict.fromkeys(range({size} // 100)))")
        events = itertools.count()
        sys.setprofile(lambda *_: next(events))
        try:
            process.round()
        finally:
            sys.setprofile(None)
        return next(events)

    assert count_calls(4_000_000) < count_calls(2_000_000) * 1.2 < 300_000
