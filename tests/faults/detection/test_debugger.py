"""Real prompts of `pdb`, whose commands come from a file. A command that sleeps stands for a user who thinks."""

import pytest

from ...mentions import Mentions
from ..harness import SCRIPT, SLOW_HANGS

pytestmark = pytest.mark.fault

TYPING = """
THINK = "!__import__('time').sleep(9)"

def type_in(*commands):
    with open("commands", "w") as file:
        print(*commands, sep="\\n", file=file)
    os.dup2(os.open("commands", os.O_RDONLY), 0)
"""

LOOP = """
import os, perdure, torch, torch.distributed as dist
from perdure.worker_runtime.rank.link.supervision import supervision

print("set-up is paused:", supervision().page.read().pause_max_ns > 0)
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step, _ in perdure.steps(8, model=model, optimizer=optimizer):
    print(f"step {step} begins")
    optimizer.zero_grad()
    if step == 3:
        if dist.get_rank() == 0:
            type_in(THINK, "c")
        dist.breakpoint()
    if step == 6 and dist.get_rank() == 1 and "STOPS" in os.environ:
        type_in("q", "y")
        breakpoint()
    model(torch.ones(4)).sum().backward()
    optimizer.step()
"""


def test_another_node_waits_for_the_debugger_and_a_job_resumes_after_quitting(launch, tmp_path):
    settings = {"head": "", "nodes": ("n0", "n1"), "nproc": 1, "save": tmp_path / "save", "save_interval": 2}
    job = launch(TYPING + LOOP, env={"STOPS": "1"}, **settings, **SLOW_HANGS)
    assert job.wait_end() == 1
    assert job.reason() == Mentions("debugger", "rank 1")
    assert job.log("hang") == []
    assert job.output().count("set-up is paused: True") == 1

    job = launch(TYPING + LOOP, **settings)
    assert job.wait_end() == 0
    assert "step 4 begins" not in job.output()
    assert "set-up is paused: True" in job.output(), "a resume may prepare for as long as a first start"


def test_an_unmodified_script_is_neither_idle_nor_silent_in_a_debugger(launch):
    source = """
import threading

# In a cold start, the imports can take longer than the output timeout.
def print_until_set_up():
    while not is_set_up.wait(0.5):
        print("setting up", flush=True)

is_set_up = threading.Event()
threading.Thread(target=print_until_set_up, daemon=True).start()
import torch

optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
is_set_up.set()
for step in range(9):
    print("a step", flush=True)
    optimizer.step()
type_in(THINK, "q", "y")
breakpoint()
print("not reached")
"""
    job = launch(TYPING + source, head=SCRIPT, nproc=1, output_timeout=6, **SLOW_HANGS)
    assert job.wait_end() == 1
    assert job.reason() == Mentions("debugger", "rank 0")
    assert job.log("hang") == []
    assert job.output().count("a step") == 9


@pytest.mark.cold
def test_a_breakpoint_before_the_first_call_of_perdure_is_seen(launch):
    source = """
type_in("q", "y")
breakpoint()

@perdure.resilient
def train(round):
    pass

train()
"""
    job = launch(TYPING + source, head="import os\nimport perdure\n", nproc=1)
    assert job.wait_end() == 1
    assert job.reason() == Mentions("debugger")


@pytest.mark.parametrize(("commands", "statement"), [(("q", "y"), "raise OSError"), ((), "breakpoint()")])
def test_a_post_mortem_without_input_keeps_the_restart_but_hides_no_quit(launch, commands, statement):
    source = f"""
import pdb, torch

try:
    if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        type_in()
        raise OSError
    print("second run")
    type_in(*{commands})
    {statement}
    print("not reached")
except Exception:
    pdb.post_mortem()
    raise
"""
    job = launch(TYPING + source, head=SCRIPT, nproc=1, num_in_job_restarts=3)
    assert job.wait_end() == 1
    assert job.reason() == Mentions("debugger")
    assert job.output().count("second run") == 1
