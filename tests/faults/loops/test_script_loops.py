"""`perdure.steps` in scripts without a decorator: faults change no bit of the original's result."""

# ruff: noqa: E501

import shutil

import pytest

from ..loop_scripts import Script

pytestmark = pytest.mark.fault

LIKE_NANOGPT = """
    accumulation = 4
    accumulation //= 2

    def get_batch():
        return DATA[torch.randint(20, (9000,))]

    model = nn.Sequential(nn.Linear(3, 3), nn.Dropout(0.2))
    optimizer = torch.optim.Adam(model.parameters())
    iter_num, best, hidden, X = 0, 1e9, None, get_batch()
    for _ in perdure.steps(model=model, optimizer=optimizer, X=X, iter_num=iter_num, best=best, hidden=hidden):  # was: while True:
        optimizer.param_groups[0]["lr"] = 0.1 / (1 + iter_num)
        for micro_step in range(accumulation):
            output = model(X) + (0 if hidden is None else hidden[0])
            X = get_batch()
            fault("step", iter_num)
            output.square().mean().backward()
        hidden = output.detach().mean(0), iter_num
        optimizer.step()
        optimizer.zero_grad()
        fault("updated", iter_num)
        best = min(best, output.sum().item())
        iter_num += 1
        if iter_num > 10:
            break
    fault("end")
    report(model, best, iter_num)
    """


def test_a_script_at_module_level_keeps_its_variables(launch, tmp_path):
    script = Script(launch, tmp_path, LIKE_NANOGPT)
    expected = script.run_alone(is_edited=False)
    assert script.run_alone(is_edited=True) == expected
    faults = {"step 0": "raise", "step 3": "raise", "step 5": "kill", "updated 8": "raise", "end": "raise"}
    assert script.run_job(faults, exit_interval=7) == {}
    assert script.run_job(faults) == expected
    script.assert_struck(faults)


def test_a_loop_that_perdure_does_not_run_names_the_fix(launch, tmp_path):
    source = "import importlib\nlist(importlib.import_module('per' + 'dure').steps(1))"
    job = launch(source, head="", nproc=1)
    assert job.wait_end() == 1
    assert "--framework loop" in job.output()
    assert launch(source, head="", nproc=1, torch=True, framework="loop").wait_end() == 0


def test_without_perdure_run_each_loop_has_a_round_and_frees_its_model(launch, tmp_path):
    source = """
    import gc, weakref

    def train():
        model = nn.Linear(3, 3)
        loop = perdure.steps(2, model=model, loader=DataLoader(DATA, 4))
        for step, batch in loop:
            with loop.evaluating(), perdure.current_round().pause(max=1):
                model(batch)
        return weakref.ref(model)

    models = [train(), train()]
    gc.collect()
    with perdure.current_round().pause(max=1):
        assert [model() for model in models] == [None, None]
    """
    Script(launch, tmp_path, source).run_alone(is_edited=True)


def test_a_restart_gets_the_first_value_of_a_variable_and_advice_on_its_directory(launch, tmp_path):
    source = """
    try:
        os.makedirs("output")
    except FileExistsError:
        os.rmdir("output")
        raise
    model = nn.Linear(3, 3)
    optimizer = torch.optim.SGD(model.parameters())
    scale = 2.5 + os.path.exists("struck step 4")
    for step, _ in perdure.steps(5, model=model, optimizer=optimizer, scale=scale):  # was: for step in range(1, 6):
        fault("step", step)
        optimizer.zero_grad()
        (model(DATA).sum() * scale).backward()
        optimizer.step()
    report(model, scale)
    """
    script = Script(launch, tmp_path, source)
    expected = script.run_alone(is_edited=False)
    (script.work / "output").rmdir()
    assert script.run_job({"step 4": "raise"}) == expected
    assert "create output with exist_ok=True" in script.job.output()


@pytest.mark.release
def test_ranks_that_the_script_spawns_end_the_job_at_once(launch, tmp_path):
    source = """
    import os, tempfile, perdure, torch.multiprocessing

    def train(rank):
        list(perdure.steps(1))

    if __name__ == "__main__":
        tempfile.tempdir = os.environ["SCRATCH"]  # torch leaves the child's error in a file
        torch.multiprocessing.spawn(train)
    """
    job = launch(source, head="", nproc=1, env={"SCRATCH": str(tmp_path)})
    assert job.wait_end() == 1
    assert "start no ranks of its own" in job.log("ended")[0]["text"]


@pytest.mark.parametrize(
    ("saved", "action", "setting", "code"),
    [
        ("optimizer", "raise", "auto", 1),
        ("model", "kill", "auto", 0),
        pytest.param("model", "kill", "refuse", 1, marks=pytest.mark.release),
    ],
)
def test_a_script_that_resumes_by_itself_is_refused_only_on_evidence(launch, tmp_path, saved, action, setting, code):
    source = f"""
    model = nn.Linear(3, 3)
    optimizer = torch.optim.Adam(model.parameters())
    if os.path.exists("own.pt"):
        {saved}.load_state_dict(torch.load("own.pt"))
    for step, _ in perdure.steps(3, model=model, optimizer=optimizer):
        model(DATA).sum().backward()
        optimizer.step()
        torch.save({saved}.state_dict(), "own.pt")
        fault("updated")
    """
    script = Script(launch, tmp_path, source)
    script.run_job({"updated": action}, code=code, inexact_data=setting)
    assert code or "may not be exact" in script.job.log("ended")[0]["text"]
    assert "remove the script's code that resumes" in script.job.output()


def test_an_object_that_only_a_killed_rank_has_is_restored_in_place(launch, tmp_path):
    source = """
    import types
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(nn.Linear(3, 3))
    optimizer = torch.optim.Adam(model.parameters())
    saver = types.SimpleNamespace(steps=[]) if RANK == 0 else None
    for step, _ in perdure.steps(5, model=model, optimizer=optimizer, saver=saver):
        optimizer.zero_grad()
        model(DATA).sum().backward()
        if saver and (step, os.environ["PERDURE_ROUND"]) in [(3, "0"), (5, "1")]:
            os.kill(os.getpid(), signal.SIGKILL)
        dist.barrier()
        optimizer.step()
        if saver:
            saver.steps.append(step)
    assert saver is None or saver.steps == [1, 2, 3, 4, 5]
    """
    script = Script(launch, tmp_path, source)
    script.run_job({}, nproc=2, save_interval=100, max_restarts=2)
    assert "from step 4" in script.job.output(), "the second rescue is that of a resumed round"
    assert not any("saver.steps" in line["text"] for line in script.job.log())


def test_a_later_fold_does_not_get_the_checkpoint_of_the_first(launch, tmp_path):
    source = """
    for fold in range(2):
        if not os.path.exists(f"fold {fold}"):
            for epoch, loader in perdure.epochs(1, loader=DataLoader(DATA, 4)):
                batches = iter(loader)
                assert len(batches) == len(list(batches))
            open(f"fold {fold}", "w").close()
    """
    script = Script(launch, tmp_path, source)
    for message in ("a second loop begins", "give each loop its own --save"):
        script.run_job({}, code=1)
        assert message in script.job.output()
    for checkpoint in (tmp_path / "saves").glob("[!.]*/"):
        shutil.rmtree(checkpoint)
    script.run_job({})
    assert not (tmp_path / "saves" / "first-training.json").exists()
