"""A script without a decorator gets new processes in every round, and loses nothing by that."""

import re

import pytest

from perdure.protocol.exit_codes import ExitCode

from ..processes import command_of, processes_with

pytestmark = pytest.mark.fault

HEAD = """
import logging, os, random, signal, sys
import numpy, torch, torch.distributed as dist, perdure
from events_and_flags import append, has_flag

def emit(event, **more):
    round = perdure.current_round()
    append(event, round=round.index, rank=round.rank, world=round.world_size, **more)
"""

CHANGES_ITS_LIBRARIES = """
import atexit, concurrent.futures, tempfile, time, installed_config

round = perdure.current_round()
prefix = f"temporary-{round.index}-{round.rank}-"
temporary = [tempfile.TemporaryDirectory(dir=".", prefix=prefix), tempfile.NamedTemporaryFile(dir=".", prefix=prefix)]
atexit.register(os.makedirs, f"exited-{round.index}", exist_ok=True)
torch.nn.functional.relu = lambda x, inplace, original=torch.nn.functional.relu: original(x) + 1
torch.nn.modules.module.register_module_forward_hook(lambda module, inputs, output: 2 * output)
logging.getLogger().addHandler(logging.FileHandler(f"logged-{round.rank}"))
installed_config.weight *= 2
emit("entered", values=[torch.nn.ReLU()(torch.zeros(())).item(), installed_config.weight])

dist.init_process_group("gloo")
sys.stdout.reconfigure(line_buffering=False, write_through=False)
file = open(f"written-{round.rank}", "a")

def write_when_the_round_is_over():
    while perdure.current_round() is not None and not file.closed:
        time.sleep(0.01)
    time.sleep(0.3)  # a slow save
    while round.index == 2 and not has_flag("held"):
        time.sleep(0.01)
    print(round.index, file=open(f"background-{round.rank}", "a"), flush=True)

pool = concurrent.futures.ThreadPoolExecutor()
pool.submit(write_when_the_round_is_over)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loop = perdure.steps(10, model=model, optimizer=optimizer)
for step, _ in loop:
    dist.barrier()  # both ranks have finished the previous step
    if (round.index, step, round.rank) in [(0, 5, 1), (1, 8, 0)]:
        raise OSError("injected")
    if (round.index, step, round.rank) == (2, 10, 1):
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    if step % 3 == 0 and round.rank == 1:
        with loop.evaluating():
            while step == 6 and not has_flag("evaluated"):
                time.sleep(0.01)
    print(f"rank {round.rank} has printed {step}")
    print(step, file=file)
    logging.warning(step)
file.close()
"""


def successor_of(job, slot):
    for key in processes_with(job.mark):
        if f"successor of {slot}" in command_of(key[0]):
            return key
    return None


def test_each_round_begins_like_the_first_and_each_step_is_logged_once(launch, tmp_path):
    """`respawn` concerns only the killed process, whose rank the hot spare takes."""
    installed = tmp_path / "site-packages"
    installed.mkdir()
    (installed / "installed_config.py").write_text("weight = 1")
    head = f"import sys\nsys.path.append({str(installed)!r})\n{HEAD}"
    job = launch(CHANGES_ITS_LIBRARIES, head=head, nproc=3, active_world_size=2, respawn=False, save=tmp_path / "saves")
    # The new process expects the evaluation of step 6, because the old one has seen that of step 3.
    assert job.wait_log("checkpoint", "a precaution")["step"] == 5
    job.set_flag("evaluated")
    # The survivor of the kill has its successor while it is still saving.
    survivor = job.wait_event("entered", round=2, rank=0)
    held = job.wait_for(lambda: successor_of(job, survivor.slot), "a successor")
    job.set_flag("held")
    assert job.wait_end() == 0, job.output()

    job.assert_rounds(4)
    entered = job.events("entered")
    assert [event.more["values"] for event in entered] == [[2, 2]] * 8
    assert len({event.key for event in entered}) == 8
    assert job.rounds()[3][0].key == held
    first, *later = ([assigned[0].slot, assigned[1].slot] for _, assigned in sorted(job.rounds().items()))
    assert later[:2] == [first, first]
    assert later[2][0] == first[0]
    assert later[2][1] not in first

    steps = [str(step) for step in range(1, 11)]
    assert re.findall(r"rank 0 has printed (\d+)", job.output()) == steps
    assert (job.folder / "written-0").read_text().split() == steps
    assert (job.folder / "logged-0").read_text().split() == steps
    assert (job.folder / "background-0").read_text().split() == ["0", "1", "2", "3"]
    left_by_restarts = {path.name.rpartition("-")[0] for path in job.folder.glob("temporary-[012]-*")}
    assert left_by_restarts == {"temporary-2-1"}, "only the killed process"
    assert [path.name for path in job.folder.glob("exited-*")] == ["exited-3"]


WITH_TEMPORARY_DATA = """
import os, tempfile, perdure

data = tempfile.TemporaryDirectory(dir=".", prefix="temporary")

@perdure.resilient
def train(round):
    assert os.path.exists(data.name)
    if round.index == 0:
        raise OSError("injected")

train()
"""


@pytest.mark.parametrize("knobs", [{}, {"restart_mode": "process"}], ids=["reused", "replaced"])
def test_a_resilient_function_has_its_temporary_files_as_long_as_its_process(launch, knobs):
    job = launch(WITH_TEMPORARY_DATA, head="", nproc=1, **knobs)
    assert job.wait_end() == 0, job.output()
    assert "AssertionError" not in job.output()
    assert list(job.folder.glob("temporary*")) == []


UNSEEDED = """
emit("drawn", values=[torch.rand(()).item(), numpy.random.random(), random.random()])
index = perdure.current_round().index
if index == 0:
    raise OSError("injected before the first step")
for step, _ in perdure.steps(3):
    if (index, step) == (1, 2):
        raise OSError("injected")
"""


@pytest.mark.parametrize("saves", [False, True])
def test_an_unseeded_script_draws_the_same_numbers_in_each_round(launch, tmp_path, saves):
    job = launch(UNSEEDED, head=HEAD, nproc=1, save=tmp_path / "saves" if saves else None)
    assert job.wait_end() == 0, job.output()
    first, *later = (event.more["values"] for event in job.events("drawn"))
    assert later == [first, first]


RETURNS_IF_IT_HAS_RUN = """
def train(round=None):
    if os.path.exists("experiment"):
        return
    os.mkdir("experiment")
    for step, _ in perdure.steps(4, model=torch.nn.Linear(2, 2)):
        if step == FAILING_STEP:
            raise OSError("injected")
    raise OSError("injected after the training")
"""


@pytest.mark.parametrize("call", ["train()", "perdure.resilient(train)()"])
def test_a_restart_that_skips_an_unfinished_training_is_a_failure(launch, tmp_path, call):
    job = launch(f"FAILING_STEP = 3{RETURNS_IF_IT_HAS_RUN}{call}", head=HEAD, nproc=1, save=tmp_path / "saves")
    assert job.wait_end() == ExitCode.FAILED, job.output()
    assert "round 1 has ended before its loop" in job.reason()


def test_a_restart_may_skip_a_finished_training(launch, tmp_path):
    job = launch(f"FAILING_STEP = None{RETURNS_IF_IT_HAS_RUN}train()", head=HEAD, nproc=1, save=tmp_path / "saves")
    assert job.wait_end() == 0, job.output()
    assert "injected after the training" in job.output()
