"""A real job whose restart reads an edited file of options ends before it harms a checkpoint. A sound one trains on."""

import pytest

from perdure.protocol.exit_codes import ExitCode

from ...mentions import Mentions
from ..loop_scripts import Script

pytestmark = pytest.mark.fault

OPTIONS = """
import subprocess
from pathlib import Path
from perdure.tests.steady import stretch_wait_for_records

stretch_wait_for_records()
options = json.loads(Path("options.json").read_text())
starts = Path("starts.json")
starts.write_text(starts.read_text() + " ")

def train(steps):
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(nn.Linear(3, 3))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for step, _ in steps(12, model=model, optimizer=optimizer):
        optimizer.param_groups[0]["lr"] = options["rate"]
        optimizer.zero_grad()
        ((model(DATA) - options["scale"] * DATA).square().mean() * SAMPLER).backward()
        if step == 6 and RANK == 0 and Path("edited.json").exists():
            subprocess.run(["mv", "edited.json", "options.json"], check=True)
        dist.barrier()
        fault(step)
        optimizer.step()
    report(model, options)
"""
LOOP = "train(perdure.steps)"
RESILIENT = "perdure.resilient(lambda round: train(round.steps))()"


def script_of(launch, tmp_path, call, edited, sampler="1"):
    script = Script(launch, tmp_path, OPTIONS.replace("SAMPLER", sampler) + call)
    (script.work / "options.json").write_text('{"scale": 1, "rate": 0.01}')
    (script.work / "starts.json").write_text("")
    if edited:
        (script.work / "edited.json").write_text(edited)
    return script


def saved_steps(tmp_path):
    return sorted(int(path.name[5:]) for path in tmp_path.glob("saves/iter_???????"))


@pytest.mark.not_exact
@pytest.mark.parametrize(
    ("call", "interval", "edited", "words"),
    [
        pytest.param(LOOP, 1, '{"scale": -5, "rate": 0.01}', "the loss", id="the first step is saved"),
        pytest.param(
            RESILIENT, 2, '{"scale": 1, "rate": 0.1}', "0.1 instead of 0.01", id="only a new process reads it"
        ),
    ],
)
def test_edited_options_are_refused_until_a_new_launch(launch, tmp_path, call, interval, edited, words):
    script = script_of(launch, tmp_path, call, edited)
    settings = {"nproc": 2, "save_interval": interval, "most_recent_k": 1, "async_save": False, "rescue": "off"}
    is_cold = call == RESILIENT  # a fresh interpreter notes the reads from `import perdure` on
    script.run_job({"6": "kill"}, code=ExitCode.STATE_MISMATCH, cold=is_cold, **settings)
    assert script.job.reason() == Mentions(words, "options.json", "inexact_data=allow")
    assert "starts.json" not in script.job.reason()
    assert saved_steps(tmp_path)[-1] == 6 - interval
    assert max(line["step"] for line in script.job.log("checkpoint")) < 6
    assert script.run_job({}, **settings)
    assert saved_steps(tmp_path)[-1] == 12


@pytest.mark.not_exact
def test_a_random_sampler_trains_on_and_the_checkpoint_before_its_latest_resume_stays(launch, tmp_path):
    script = script_of(launch, tmp_path, LOOP, None, sampler="2 ** len(list(Path().glob('struck *')))")
    assert script.run_job({"4": "raise", "8": "raise"}, save_interval=1, most_recent_k=1)
    assert [line["result"] for line in script.job.log("resume_check")] == ["not_exact"] * 2
    assert saved_steps(tmp_path) == [7, 12]
