"""Scripts that do not mention perdure: their steps, hangs, root causes and checkpoints."""

import json
import signal
import sys

import pytest

from perdure.cli.main import main

from ...suites import in_release
from ..harness import KITS, SCRIPT

pytestmark = pytest.mark.slow

DEFAULT_TIMEOUTS = {"soft_timeout": None, "hard_timeout": None, "barrier_timeout": 400, "heartbeat_timeout": 300}


@pytest.fixture
def status_when(capsys):
    def wait(job, condition):
        def matching():
            main(["status", str(job.run_dir), "--json"])
            return [each for line in capsys.readouterr().out.splitlines() if condition(each := json.loads(line))]

        return job.wait_for(matching, "a status")[0]

    return wait


ACCELERATE = """
import torch
from accelerate import Accelerator

def read_shard():
    while not has_flag("continue"):
        time.sleep(0.05)

accelerator = Accelerator(cpu=True)
model = torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(torch.randn(80, 4), batch_size=2)
model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters()), loader)
for index, batch in enumerate(loader):
    if (RANK, index) == (1, 10):
        read_shard()
    with accelerator.accumulate(model):
        accelerator.backward(model(batch).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    time.sleep(0.01)
while not has_flag("release"):
    time.sleep(0.05)
accelerator.end_training()
"""


def test_an_accelerate_loop_has_steps_and_goodput_and_its_hung_rank_is_named_but_not_killed(launch, status_when):
    job = launch(ACCELERATE, head=SCRIPT, nproc=2, **DEFAULT_TIMEOUTS)
    stall = job.wait_log("stall", "after step 10")
    assert stall["rank"] == 1
    assert any(f"in {innermost}; rank 0 waits" in stall["text"] for innermost in ("read_shard", "has_flag"))
    job.wait_for(lambda: [x for x in job.log("stands") if x["rank"] == 1 and "read_shard" in x["detail"]], "stacks")
    stalled = status_when(job, lambda status: "rank 1 (n0/1) never entered" in "".join(status["reasons"]))
    assert (stalled["health"], stalled["step"]) == ("stalled", 10)
    job.set_flag("continue")
    job.wait_log("stall", "progress again")
    assert status_when(job, lambda status: status["step"] == 20)["goodput"]["ratio"] > 0
    assert job.finish() == 0
    assert job.log("recovered") == []


DDP = """
import torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

def train_step():
    model(torch.ones(1, 4)).sum().backward()
    optimizer.step()
"""


@pytest.mark.parametrize("is_below_a_shell", [False, in_release(True)])
def test_a_timeout_that_the_user_has_set_restarts_a_script(launch, is_below_a_shell):
    source = """
train_step()
if RANK == 1:
    wait_flag("never")
train_step()
"""
    command = ("bash", "-c", f"PYTHONPATH=more:$PYTHONPATH {sys.executable} train.py; exit $?")
    first = 'if RESTART:\n    sys.exit()\nassert "startup" not in os.environ["PYTHONPATH"]\n'
    start = {"command": command, "cold": True} if is_below_a_shell else {}
    job = launch(first + DDP + source, head=SCRIPT, nproc=2, soft_timeout=6, hard_timeout=12, **start)
    assert job.wait_end() == 0
    hang, recovered = job.wait_log("hang"), job.wait_log("recovered")
    assert (hang["rank"], hang["function"], recovered["rank"]) == (1, "wait_flag", 1)
    assert "(soft_timeout=6)" in hang["text"]


@pytest.mark.cold
@pytest.mark.parametrize(("value", "expected"), [("src:$PYTHONPATH", "src:"), in_release("${PYTHONPATH:-src}", "src")])
def test_a_shell_derives_the_same_pythonpath_as_without_perdure(launch, value, expected):
    source = 'emit("paths", value=os.environ["PYTHONPATH"], count=sys.path.count(os.getcwd()))'
    command = ("bash", "-c", f"PYTHONPATH={value} {sys.executable} train.py; exit $?")
    head = f"import sys\nsys.path.append({str(KITS)!r}){SCRIPT}"
    job = launch(source, head=head, nproc=1, command=command, cold=True, env={"PYTHONPATH": ""})
    assert job.wait_end() == 0
    assert job.wait_event("paths").more == {"value": expected, "count": 1 + expected.endswith(":")}


def test_an_exception_of_a_signal_handler_is_not_lost_in_a_garbage_collection(launch):
    source = """
        import gc, torch

        signal.signal(signal.SIGALRM, lambda *_: sys.exit(0))
        signal.setitimer(signal.ITIMER_REAL, 0.005)
        while signal.getitimer(signal.ITIMER_REAL)[0]:
            gc.collect()
        wait_flag("never")
        """
    assert launch(source, head=SCRIPT, nproc=1, num_in_job_restarts=0).wait_end() == 0


@pytest.mark.release
def test_a_rank_that_alone_stays_stopped_is_restarted(launch):
    job = launch('emit("entered")\nwait_flag("release")', head=SCRIPT, nproc=2, soft_timeout=1, hard_timeout=2)
    job.kill(job.wait_round(0)[1], signal.SIGSTOP)
    job.wait_round(1)
    assert job.finish() == 0
    assert job.wait_log("recovered", "until the command started again")["rank"] == 1


def test_a_straggler_is_found(launch):
    source = """
done = torch.zeros(1)
while not done:
    time.sleep(0.3 if RANK == 1 else 0.05)
    train_step()
    done = torch.tensor(float(has_flag("release")))
    dist.all_reduce(done)
dist.barrier()
os._exit(0)
"""
    job = launch(DDP + source, head=SCRIPT, nproc=2, heartbeat_interval=0.3, calc_individual_gpu_perf=False)
    assert job.wait_log("straggler", "as long as its peers")["rank"] == 1
    assert job.finish() == 0


def test_the_rank_that_raised_is_named_although_its_victim_exits_first(launch, tmp_path):
    source = """
        import torch, torch.distributed as dist
        from torch.distributed.elastic.multiprocessing.errors import record

        @record
        def main():
            dist.init_process_group("gloo")
            try:
                dist.all_reduce(torch.ones(1))
                if RANK == 1:
                    wait_flag("reduced")
                    raise ValueError("shard 7 has no labels")
                set_flag("reduced")
                dist.all_reduce(torch.ones(1))
            finally:
                dist.destroy_process_group()
                if RANK == 1:
                    wait_flag("never")
        main()
        """
    reply = tmp_path / "reply.json"
    job = launch(source, head=SCRIPT, nproc=2, num_in_job_restarts=0, env={"TORCHELASTIC_ERROR_FILE": str(reply)})
    assert job.wait_end() == 90
    assert job.reason().startswith("rank 1 (n0/1): ValueError: shard 7 has no labels")
    assert json.loads(reply.read_text())["message"]["message"] == "ValueError: shard 7 has no labels"


SAVING = """
import torch, torch.distributed as dist
dist.init_process_group("gloo")
torch.save(torch.ones(1), f"features-{RANK}.pt")
time.sleep(0.02)  # file times have a resolution of some milliseconds
model = torch.nn.Linear(1, 1)
weight = model.weight
optimizer = torch.optim.SGD([weight], lr=0.1)
first = torch.ones(1)
if RANK == 0 and os.path.exists("last.pt"):
    saved_step, saved_model = torch.load("last.pt")  # the read alone is no resume
    if "resume" in os.environ:
        model.load_state_dict(saved_model)
        first += saved_step
dist.broadcast(first, 0)
for step in range(int(first), 21):
    weight.sum().backward()
    optimizer.step()
    if step % 5 == 0:
        time.sleep(0.02)  # a file from the first 10 ms of the training may be from the setup
        torch.save((step, model.state_dict()), "other.pt" if RANK else "last.pt")
    dist.barrier()
    if (RESTART, RANK, step) == (0, 1, 10):
        os.kill(os.getpid(), signal.SIGKILL)
dist.barrier()
os._exit(0)
"""


def saved_step(job):
    import torch

    return torch.load(job.folder / "last.pt")[0]


def test_a_restart_that_starts_over_ends_before_it_overwrites_the_checkpoint(launch):
    job = launch(SAVING, head=SCRIPT, nproc=2, save="unused")
    assert job.wait_end() == 97
    assert "has started over" in job.reason()
    assert saved_step(job) == 10
    assert job.wait_log("starts_over", "must resume from its own checkpoint")["round"] == 0
    assert job.wait_log("settings", "--save has no effect")["level"] == "warning"


def test_a_script_in_which_only_rank_0_reads_may_overwrite_on_any_node(launch):
    job = launch(SAVING, head=SCRIPT, nproc=1, nodes=("n0", "n1"), env={"resume": "1"})
    assert job.wait_end() == 0
    assert saved_step(job) == 20
    assert [each for each in job.log("starts_over") if each["level"] == "warning"] == []


@pytest.mark.cold
@pytest.mark.parametrize("is_observed", [True, in_release(False)])
def test_a_script_without_torch_is_guarded_without_importing_it(launch, is_observed):
    source = """
        emit("entered", modules=[name for name in ("torch", "perdure") if name in sys.modules])
        with open("checkpoint", "w") as file:
            file.write(str(RESTART))
        if not RESTART:
            os.kill(os.getpid(), signal.SIGKILL)
        """
    job = launch(source, head=SCRIPT, nproc=1, observe_script=is_observed)
    assert (job.wait_end(), (job.folder / "checkpoint").read_text()) == ((97, "0") if is_observed else (0, "1"))
    first, second = (each.more["modules"] for each in job.events("entered"))
    assert first == []
    assert "torch" not in second


COMPILED = """
import torch, torch.distributed as dist
from torch._dynamo.utils import counters

if not RESTART:  # a restarted process also has the guard
    sys.exit(3)
dist.init_process_group("gloo")
torch.manual_seed(0)
models = [torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4)) for _ in range(2)]
first, second = (torch.optim.OPTIMIZER(model.parameters()) for model in models)
forward = torch.compile(models[0], backend="BACKEND")
update = torch.compile(lambda: first.step(), backend="eager")

@torch.compile(backend="eager")
def whole(batch):
    models[1].module(batch).square().sum().backward()
    second.step()

for batch in torch.utils.data.DataLoader(torch.randn(12, 4), 2, shuffle=True):
    forward(batch).square().sum().backward()
    update()
    whole(batch)
weights = [each.tolist() for model in models for each in model.parameters()]
breaks = sum(counters["graph_break"].values())
emit("result", weights=weights, graphs=dict(counters["stats"]), breaks=breaks, random=torch.rand(1).item())
emit("frames", count=counters["frames"]["total"])
"""


@pytest.mark.parametrize(("optimizer", "backend"), [("SGD", "eager"), in_release("AdamW", "aot_eager")])
def test_observation_changes_neither_results_nor_what_is_compiled(launch, status_when, optimizer, backend):
    source = COMPILED.replace("OPTIMIZER", optimizer).replace("BACKEND", backend)
    jobs = [launch(source, head=SCRIPT, nproc=1, observe_script=each) for each in (True, False)]
    assert [job.wait_end() for job in jobs] == [0, 0]
    observed, alone = (job.wait_event("result").more for job in jobs)
    assert observed == alone
    assert jobs[0].wait_event("frames").more["count"] <= jobs[1].wait_event("frames").more["count"]
    assert [status_when(job, lambda status: status["exit_code"] == 0)["step"] for job in jobs] == [6, None]


def test_a_resilient_function_takes_over_from_the_observer(launch):
    source = """
        import torch
        from torch.optim.optimizer import _global_optimizer_post_hooks as hooks

        before = len(hooks)

        @perdure.resilient
        def train(round):
            emit("hooks", round, counts=[before, len(hooks)])

        train()
        """
    job = launch(source, nproc=1, agent_options=["--plain"])
    assert job.wait_end() == 0
    assert job.wait_event("hooks").more["counts"] == [1, 0]
