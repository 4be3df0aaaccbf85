"""All commands select a job by the same rules, and a command that changes a job never guesses."""

import json
from pathlib import Path

import pytest

from perdure.cli.control import live_job
from perdure.cli.job_selection import find_viewed_job
from perdure.cli.main import build_parsers, main
from perdure.controller.core.state.events import InventoryReceived, ScriptConfigured
from perdure.controller.journal.run_directory import RunDirectory
from perdure.protocol.host.process_id import this_process
from perdure.protocol.run_files.endpoint import Endpoint

from ..controller.synthetic_history import Past, running


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("PERDURE_RUN_DIR", "PERDURE_JOB", "SLURM_JOB_ID", "PERDURE_KEYS", "PERDURE_CONTROLLER"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def changed(monkeypatch):
    """Runs a command, and returns the run directory that gets its request, or None if it is refused."""
    asked = []

    async def ask(where, _):
        asked.append(str(where.relative_to(Path.cwd())))
        return ""

    def run(line):
        assert main(line.split()) == (0 if asked else 78)
        return asked.pop() if asked else None

    monkeypatch.setattr(live_job, "ask", ask)
    return run


def shown(line):
    return str(find_viewed_job(build_parsers("status")[0].parse_args(["status", *line.split()])))


def job(path, name, *, has_ended=False):
    run_dir = RunDirectory(Path(path))
    Endpoint(name, 1, 1, "tcp://127.0.0.1:1", this_process()).publish(run_dir.endpoint)
    if has_ended:
        run_dir.write_exit_status(0, "completed")


@pytest.mark.parametrize("option", ["", "--job", "--run-dir"])
@pytest.mark.parametrize(
    ("name", "meant"),
    [("run", "run"), ("gpt", "run"), ("17", "perdure-runs/17"), ("perdure-runs/17", "perdure-runs/17")],
)
def test_every_command_takes_a_directory_or_an_id_in_every_form(changed, option, name, meant):
    job("run", "gpt")
    job("perdure-runs/17", "17")
    Path("17").mkdir()  # the script's own output
    assert shown(f"{option} {name}") == meant
    for command in ("stop", "stop --requeue", "reload", "grow", "drain n1", "drain n1 --no-wait"):
        assert changed(f"{command} {option} {name}") == meant


@pytest.mark.parametrize(("variable", "value"), [("RUN_DIR", "run"), ("JOB", "gpt")])
def test_the_command_line_takes_precedence_over_the_environment(changed, monkeypatch, variable, value):
    job("run", "gpt")
    job("perdure-runs/17", "17")
    monkeypatch.setenv(f"PERDURE_{variable}", value)
    assert (shown(""), changed("stop"), changed("stop --job gpt")) == ("run",) * 3
    assert (shown("--job 17"), changed("stop --job 17"), changed("stop 17")) == ("perdure-runs/17",) * 3
    assert changed("stop --job 18") == "perdure-runs/18", "a mistyped ID does not stop the job of the environment"


def test_a_starting_job_is_found_where_its_options_put_it(changed, monkeypatch):
    assert changed("stop --job gpt --run-dir new") == "new"
    assert changed("stop --job gpt") == "perdure-runs/gpt"
    monkeypatch.setenv("PERDURE_RUN_DIR", "new")
    assert changed("stop --job gpt") == "new"


def test_a_name_that_is_a_directory_and_an_id_needs_an_option(changed, capsys):
    job("a", "other")
    job("perdure-runs/a", "a")
    assert changed("stop a") is None
    assert "--run-dir a or perdure-runs/a" in capsys.readouterr().err
    assert (changed("stop --job a"), changed("stop --run-dir a"), shown("a")) == ("perdure-runs/a", "a", "a")
    assert changed("stop ./a") == "a"
    assert "may also be perdure-runs/a" in capsys.readouterr().err


def test_an_id_of_several_directories_means_the_only_running_one(changed):
    job("a", "gpt", has_ended=True)
    job("b", "gpt")
    assert (shown("gpt"), changed("stop gpt")) == ("b", "b")
    job("c", "gpt")
    assert changed("stop gpt") is changed("stop --job gpt") is changed("stop") is None


@pytest.mark.parametrize("line", ["stop a --job b", "drain n0 a --run-dir b", "stop a --controller 127.0.0.1:1"])
def test_two_different_names_are_refused(changed, capsys, line):
    job("a", "first")
    job("b", "b")
    assert changed(line) is None
    assert "names both" in capsys.readouterr().err
    assert changed("stop a --job first") == "a"


def test_a_second_node_is_not_taken_for_a_job(changed, capsys):
    assert changed("drain n0 n1") is None
    assert capsys.readouterr().err.endswith("separate them with commas: n0,n1\n")


def test_a_url_is_refused(changed, capsys):
    assert changed("stop s3://bucket/run") is None
    assert "run directory s3://bucket/run" in capsys.readouterr().err


def test_chaos_and_report_tell_a_job_from_a_file(tmp_path):
    running(tmp_path / "perdure-runs" / "17", job="17").complete(0)
    assert (main(["chaos", "17"]), main(["report", "--trace", "17"])) == (0, 0)
    assert Path("perdure-17.trace.json").exists()


@pytest.mark.parametrize(
    "words",
    [
        "verify save",
        "verify --step 20 save",
        "verify 17",
        "17",
        "save",
        "perdure-runs/17",
        "--job 17",
        "list --run-dir 17",
    ],
)
def test_checkpoints_takes_their_directory_or_their_job(save, tmp_path, capsys, words):
    running(tmp_path / "perdure-runs" / "17", job="17", save=str(save))
    assert main(["checkpoints", *words.split(), "--json"]) == 0
    assert 20 in [json.loads(line)["step"] for line in capsys.readouterr().out.splitlines()]


@pytest.mark.parametrize("name", ["save", "trainer_save_dir", "non_persistent_local_ckpt_dir"])
@pytest.mark.parametrize("is_requeued", [False, True])
def test_checkpoints_finds_the_directories_that_only_the_script_names(save, local, tmp_path, capsys, name, is_requeued):
    run_dir = tmp_path / "perdure-runs" / "17"
    directory = local if "local" in name else save
    past = Past(run_dir / "attempt-1" if is_requeued else run_dir, job="17")
    past.opened()
    past.write(ScriptConfigured({name: str(directory)}))
    past.attached()
    past.write(InventoryReceived("n0", "tcp://n0", ()))
    if is_requeued:  # its script has not started yet
        Past(run_dir, job="17", attempt=2).opened()
    assert main(["checkpoints", "17", "--json"]) == 0
    of_job = capsys.readouterr().out
    assert main(["checkpoints", "--local" if directory is local else "--save", str(directory), "--json"]) == 0
    assert steps_in(of_job) == steps_in(capsys.readouterr().out) != []


def steps_in(listing):
    return [json.loads(line)["step"] for line in listing.splitlines()]


def test_prune_never_leaves_the_given_directory_for_that_of_its_job(save, tmp_path, capsys):
    running(save, save="/elsewhere")
    assert main(["checkpoints", "prune", "--keep", "2", "save"]) == 0
    assert "would delete" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ("verify save --save other", "leave out one"),
        ("verify 17 --save save", "leave out one"),
        ("verify 17", "records no checkpoint directory"),
        ("verify missing", "is not a directory"),
        ("verify --job 18", "does not exist"),
    ],
)
def test_checkpoints_refuses_unclear_directories(save, tmp_path, capsys, words, why):
    running(tmp_path / "perdure-runs" / "17", job="17")
    assert main(["checkpoints", *words.split()]) == 78
    assert why in capsys.readouterr().err
