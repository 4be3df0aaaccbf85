"""What a restarted script does with its files, and what the guard reports."""

import json
import sys

import pytest

from ....faults.decorated_trainers import _preload  # noqa: F401  # its template has imported transformers
from ....warm import run_warm

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("integrations")]

# Each case runs twice in its own directory: once as the round that leaves the files, and then under a guard.
PROGRAM = """
import json, os, pickle, shutil, sys, tempfile, time, warnings
import torch, torch.distributed.checkpoint as dcp
from safetensors.torch import load_file, save_file
from transformers import GPT2Config, GPT2Model
from perdure.protocol.patching.patches import Patches
from perdure.protocol.reports.observation import TrainingSpan
from perdure.worker_runtime.rank.observer.restart_guard import RestartGuard
from perdure.worker_runtime.rank.observer.step_counter import StepCounter
from perdure.worker_runtime.shared.beat_page import PAGE_BYTES

class Held(BaseException):
    pass

def send(evidence):
    if getattr(evidence, "overwrites", ""):
        raise Held
    results[name] = "resumed" if hasattr(evidence, "overwrites") else "warned"
    return True

def series(*numbers):
    for number in numbers:
        os.makedirs(f"out/step_{number}", exist_ok=True)
        torch.save(state, f"out/step_{number}/model.pt")

def train():
    for _ in range(5):
        steps.count()

state, model = {"w": torch.ones(2)}, GPT2Model(GPT2Config(n_layer=1, n_head=1, n_embd=2, n_positions=2, vocab_size=2))
layer = torch.nn.Linear(1, 1)
results, root, os.environ["RANK"] = {}, os.getcwd(), "0"
for name, (earlier, restarted, _) in json.loads(sys.argv[1]).items():
    os.chdir(tempfile.mkdtemp(dir=root))
    span, times = TrainingSpan(0, 10.0, 20.0, 21.0, 1, 101), {"pretrained": 5}
    exec(earlier)
    files = [os.path.join(folder, each) for folder, _, names in os.walk(".") for each in names]
    for file in files:
        os.utime(file, (next((at for part, at in times.items() if part in file), 15),) * 2)
    words = memoryview(bytearray(PAGE_BYTES)).cast("q")
    steps = StepCounter(words)
    guard = RestartGuard(1, [span], words, steps, send)
    with Patches() as patches:
        guard.install(patches)
        try:
            exec(restarted)
        except BaseException as error:  # DCP wraps all exceptions
            assert "Held" in repr(error), (name, error)
            is_intact = all(os.path.getmtime(each) < 22 for each in files if "json" not in each)
            results[name] = "held" if is_intact else "too late"
    guard.is_active = False
    results.setdefault(name, "allowed")
print(json.dumps(results))
"""

SAVE, TENSORS = "torch.save(state, 'state')", "save_file(state, 'model.safetensors')"
RENAME = "torch.save(state, 'new'); os.replace('new', 'latest')"
DCP, PRETRAINED = "dcp.save(state, checkpoint_id='out', no_dist=True)", "model.save_pretrained('out')"
PICKLE = "pickle.dump(1, open('ckpt.pkl', 'wb'))"
BEST, LOG = "torch.save(state, 'best.pt')", "open('checkpoint.log', 'w').write('x'); open('a.json', 'w').write('1')"
INTERRUPTED = f"{DCP}; os.remove('out/.metadata')"
MODEL, CKPT, OTHER = "torch.save(state, 'model.pt')", "torch.save(state, 'ckpt.pt')", "torch.save(state, '{}')".format
AFTER_LAST_STEP, NO_STEPS = "times[''] = 20.5", "span = TrainingSpan(0, 10.0, 21.0, 21.0)"
ANY_NAME = "torch.save(model.state_dict(), 'tiny_gpt.pt')"
RESULTS = "; ".join(map(OTHER, ("preds.pt", "model_outputs.pt", "rank0.pt", "memory_snapshot.pickle")))
WEIGHTS, BASE = "torch.save(layer.state_dict(), 'ckpt.pt')", "torch.save(layer.state_dict(), 'pretrained.pt')"
LOAD, LOAD_BASE = (f"layer.load_state_dict(torch.load('{name}.pt'))" for name in ("ckpt", "pretrained"))
NAMED = "torch.save(layer.state_dict(), '{}')".format
HUB_MODEL = "model.save_pretrained('pretrained')"

CASES = {
    "torch.save": (SAVE, SAVE, "held"),
    "a file object": (SAVE, "torch.save(state, open('state', 'wb'))", "held"),
    "safetensors": (TENSORS, TENSORS, "held"),
    "write and rename": (RENAME, RENAME, "held"),
    "save_pretrained": (PRETRAINED, PRETRAINED, "held"),
    "DCP": (DCP, DCP, "held"),
    "pickle": (PICKLE, PICKLE, "held"),
    "rotation": (PRETRAINED, "train(); shutil.rmtree('out')", "held"),
    "fine-tuning": (f"{SAVE}; torch.save(1, 'pretrained.pt')", f"torch.load('pretrained.pt'); {SAVE}", "held"),
    "a log is no resume": (f"{SAVE}; {LOG}", f"open('checkpoint.log').read(); open('a.json').read(); {SAVE}", "held"),
    "torch.load alone": (SAVE, f"torch.load('state'); {SAVE}", "held"),
    "load_state_dict": (WEIGHTS, f"{LOAD}; {WEIGHTS}", "resumed"),
    "load_file": (TENSORS, f"layer.load_state_dict(load_file('model.safetensors'), False); {TENSORS}", "resumed"),
    "a whole model": ("torch.save(layer, 'ckpt.pt')", f"torch.load('ckpt.pt', weights_only=False); {CKPT}", "resumed"),
    "pretrained weights": (f"{WEIGHTS}; {BASE}", f"{LOAD_BASE}; {WEIGHTS}", "held"),
    "a read and pretrained weights": (f"{WEIGHTS}; {BASE}", f"torch.load('ckpt.pt'); {LOAD_BASE}; {WEIGHTS}", "held"),
    "pretrained weights and a resume": (
        f"{WEIGHTS}; {BASE}",
        f"saved = torch.load('ckpt.pt'); {LOAD_BASE}; layer.load_state_dict(saved); {WEIGHTS}",
        "resumed",
    ),
    "a pretrained model": (
        f"{WEIGHTS}; {HUB_MODEL}",
        f"torch.load('ckpt.pt'); GPT2Model.from_pretrained('pretrained'); {WEIGHTS}",
        "held",
    ),
    "a pretrained optimizer": (
        f"{WEIGHTS}; {BASE}",
        f"{LOAD_BASE}; guard.resume.on_optimizer_loaded(0); {WEIGHTS}",
        "held",
    ),
    "a copy of the model": (WEIGHTS, f"layer.load_state_dict(layer.state_dict()); {WEIGHTS}", "held"),
    "a staged copy": (WEIGHTS, f"shutil.copy('ckpt.pt', 'a.pt'); {LOAD.replace('ckpt', 'a')}; {WEIGHTS}", "resumed"),
    "a read without torch": (f"{PICKLE}; {NO_STEPS}", f"open('ckpt.pkl', 'rb').read(); {PICKLE}", "resumed"),
    "from_pretrained": (PRETRAINED, f"GPT2Model.from_pretrained('out'); {PRETRAINED}", "resumed"),
    "dcp.load": (DCP, f"dcp.load(state, checkpoint_id='out', no_dist=True); {DCP}", "resumed"),
    "from a bucket": (SAVE, f"guard.resume.on_optimizer_loaded(50); {SAVE}", "resumed"),
    "no step counter": (SAVE, f"guard.resume.on_optimizer_loaded(0); {SAVE}", "resumed"),
    "logs": (LOG, LOG, "allowed"),
    "a new name": (SAVE, TENSORS, "allowed"),
    "an interrupted save": (INTERRUPTED, DCP, "warned"),
    "a temporary file": ("torch.save(1, 'ckpt.pt.tmp')", "torch.save(1, 'ckpt.pt.tmp')", "allowed"),
    "a state dict with any name": (ANY_NAME, ANY_NAME, "held"),
    "tensors that are no state": (RESULTS, f"train(); {RESULTS}", "allowed"),
    "an interrupted directory": ("series(10); times['step_10'] = 20.5", "train(); series(10)", "warned"),
    "an interrupted save_pretrained": (f"{PRETRAINED}; {AFTER_LAST_STEP}", PRETRAINED, "warned"),
    "an interrupted file": (f"{CKPT}; os.truncate('ckpt.pt', 300)", CKPT, "warned"),
    "a fault right after a save": (f"{CKPT}; {AFTER_LAST_STEP}", CKPT, "held"),
    "a fault late in a long save": (f"{MODEL}; span = TrainingSpan(0, 10, 14, 21, 1, 101)", MODEL, "warned"),
    "a step after a save": (MODEL, MODEL, "held"),
    "one rank's part of a save": (f"{OTHER('ckpt_rank0.pt')}; {AFTER_LAST_STEP}", OTHER("ckpt_rank0.pt"), "warned"),
    "rotation beside too many files": (
        f"{CKPT}; [open(f'{{number}}.png', 'w').close() for number in range(1001)]",
        "os.remove('ckpt.pt')",
        "warned",
    ),
    "a fault in the setup": (f"{MODEL}; {CKPT}; {NO_STEPS}", f"{MODEL}; {CKPT}", "warned"),
    "a setup just before the first step": (f"{MODEL}; times[''] = 10", MODEL, "warned"),
    "a script without steps": (f"{PICKLE}; {NO_STEPS}", PICKLE, "held"),
    "removing the only file": (SAVE, "os.remove('state')", "held"),
    "clearing the output directory": ("series(10, 20)", "shutil.rmtree('out', ignore_errors=True)", "held"),
    "rotation before a resume": ("series(10, 20); times['step_20'] = 20.5", "shutil.rmtree('out/step_10')", "allowed"),
    "rotation file by file": ("series(10, 20)", "os.remove('out/step_10/model.pt')", "allowed"),
    "cleaning up the only save": (f"series(10); {AFTER_LAST_STEP}", "shutil.rmtree('out/step_10')", "warned"),
    "cleaning up the newest save": ("series(10, 20)", "shutil.rmtree('out/step_20')", "allowed"),
    "removing a link": (f"{SAVE}; os.symlink('state', 'last')", "os.remove('last')", "allowed"),
    "a backup": (SAVE, f"train(); shutil.copy('state', 'old'); {SAVE}", "held"),
    "after a warm-up": (WEIGHTS, f"train(); {LOAD}; {WEIGHTS}", "resumed"),
    "read by another program": (SAVE, f"os.utime('state', (25, 15)); {SAVE}", "held"),
    "before the first periodic save": (BEST, f"train(); {BEST}", "allowed"),
    "initial weights": (f"{NAMED('init.pt')}; times['init'] = 9", NAMED("init.pt"), "allowed"),
    **{name: (NAMED(name), NAMED(name), "held") for name in ("best.pt", "converted.pt", "net_part_1.pt", "net.out")},
    "an unfinished rename": (f"{NAMED('ckpt.pt.tmp')}; {AFTER_LAST_STEP}", NAMED("ckpt.pt.tmp"), "warned"),
    "removing the only file beside the best": (f"{WEIGHTS}; {NAMED('best.pt')}", "os.remove('ckpt.pt')", "held"),
}


def test_a_write_is_held_only_if_it_would_destroy_a_checkpoint_that_was_not_loaded(tmp_path):
    done = run_warm([sys.executable, "-W", "ignore", "-c", PROGRAM, json.dumps(CASES)], cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {name: expected for name, (_, _, expected) in CASES.items()}
