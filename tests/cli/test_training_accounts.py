"""`perdure jobs` and `perdure report --training` add up each training. Steps take one hour, on eight ranks."""

import datetime
import json
import tarfile
from pathlib import Path

import pytest
from msgspec.structs import replace

from perdure.cli.main import main
from perdure.cli.times import parse_time
from perdure.controller.history.reader import HistoryReader
from perdure.controller.history.records import RoundBegan, TrainingMark
from perdure.controller.model.training import Training
from perdure.protocol.training import TrainingRecord, new_attempt_id

from ..controller.synthetic_history import Past
from ..controller.synthetic_training import HOUR, MONDAY, Written, write_long_training

STORED = Path(__file__).parents[1] / "stored"


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PERDURE_RUN_DIR", raising=False)


@pytest.fixture
def listing(capsys):
    def run(*words):
        assert main(["jobs", "--json", *words]) == 0
        return json.loads(capsys.readouterr().out)

    return run


def job(name, hour, **options):
    return Written(Path("perdure-runs", name), MONDAY + hour * HOUR, **options)


def since(hour):
    return f"--since={datetime.datetime.fromtimestamp(MONDAY + hour * HOUR)}"


def names(found):
    return ["".join(Path(each).name for each in training["run_dirs"]) for training in found["trainings"]]


def figures(account):
    """Return the steps, the productive GPU-hours, and the losses that are not 0."""
    losses = {cause: round(hours, 6) for cause, hours in account["lost_gpu_hours"].items() if round(hours, 6)}
    return account["steps_gained"], round(account["productive_gpu_hours"], 6), losses


def test_a_training_loses_the_time_between_its_jobs_and_the_steps_that_a_later_job_repeats(listing, capsys):
    job("a", 0).train(0, 25).end()
    job("b", 28, ranks=16).train(20, 40, setup_s=HOUR).end()
    found = listing()
    expected = 40, 25 * 8 + 15 * 16, {"between_jobs": 3 * 8, "setup": 16, "recomputed": 5 * 16}
    assert (names(found), figures(found["trainings"][0]), figures(found["total"])) == (["ab"], expected, expected)
    assert found["total"]["goodput"] == pytest.approx(440 / 560)
    main(["jobs"])
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert lines[0] == "training of train.py in /ckpt"
    assert lines[4:] == [
        "this training: 40 steps gained, goodput 78.6 %, 120 of 560 GPU-hours lost",
        "recomputed steps 80.0 14.3 %",
        "between jobs 24.0 4.3 %",
        "setup and restore 16.0 2.9 %",
    ]


def test_a_training_of_one_job_has_the_figures_of_its_status(listing, capsys):
    job("a", 0).train(0, 25, stall_s=60).fail("node_lost", stale_s=90).wait(30).train(20, 30, setup_s=70).end()
    (training,) = listing()["trainings"]
    main(["status", "a", "--json"])
    goodput = json.loads(capsys.readouterr().out)["goodput"]
    assert training["goodput"] == pytest.approx(goodput["ratio"])
    hours = {"productive": training["productive_gpu_hours"], **training["lost_gpu_hours"]}
    seconds = {part: hours[part] * HOUR / 8 for part in goodput["seconds"]}
    assert seconds == pytest.approx(goodput["seconds"], abs=0.01)


def test_a_rollback_in_a_later_job_takes_back_the_steps_of_an_earlier_one(listing):
    job("a", 0).train(0, 50).end()
    job("b", 50).log("rollback", step=20).train(20, 30).end()
    assert figures(listing()["total"]) == (30, 30 * 8, {"abandoned": 30 * 8})


@pytest.mark.parametrize(
    ("hour", "expected", "listed"),
    [
        (10, (30, 30 * 8, {"between_jobs": 24, "recomputed": 40}), "ab"),
        (26, (15, 15 * 8, {"between_jobs": 16, "recomputed": 40}), "b"),
        (30.5, (15, 15 * 8, {"recomputed": 20}), "b"),
        (44, (4, 4 * 8, {}), "b"),
    ],
)
def test_a_period_counts_only_its_part_of_a_job(listing, hour, expected, listed):
    job("old", -100, save="/old", id=3).train(0, 10).end()
    job("a", 0).train(0, 25).end()
    job("b", 28).train(20, 40).end()
    found = listing(since(hour))
    assert (names(found), figures(found["total"])) == (["ab"], expected)
    assert "".join(each["job"] for each in found["jobs"]) == listed


def test_a_period_without_jobs_says_so(listing, capsys):
    job("a", 0).train(0, 5).end()
    assert listing(since(6))["total"]["goodput"] is None
    assert main(["jobs", since(6)]) == 0
    assert "no job has run since 2026-11-02 06:00" in capsys.readouterr().err


def without_marks(written):
    """Make the history that of an earlier release, in which only a line of the log has the script's `save`."""
    written.records = [replace(each, training=None) if type(each) is RoundBegan else each for each in written.records]
    written.round = None
    written.log("settings", f"settings from the script: async_save = false, trainer_save_dir = {written.mark.save}")
    return written


@pytest.mark.parametrize("kind", ["perdure's writer", "the framework's writer", "an earlier release"])
def test_a_branch_a_new_start_and_an_evaluation_are_not_part_of_the_training(listing, kind):
    def run(name, hour, after, until, *, id=7, code=143, **options):
        is_frameworks = kind == "the framework's writer"
        written = job(name, hour, id=0 if is_frameworks else id, **options)
        written.train(after, until, is_frameworks=is_frameworks, setup_s=HOUR)
        (without_marks(written) if kind == "an earlier release" else written).end(code)

    run("a", 0, 0, 20)
    run("E", 12, 10, 10, code=0)  # beside the job
    run("F", 13, 10, 10, code=1)
    run("G", 22, 20, 20, code=0)  # between two jobs
    run("f", 24, 20, 20, code=1)  # a start that fails
    run("B", 25, 20, 30, id=8, save="/branch")
    run("b", 26, 20, 40)
    run("n", 50, 0, 10, id=9)
    run("o", 62, 10, 20, id=9)
    found = listing()
    assert names(found) == ["afb", "B", "no"]
    assert figures(found["trainings"][0]) == (40, 320, {"setup": 24, "between_jobs": 32})
    assert (found["total"]["steps_gained"], len(found["jobs"])) == (70, 9)


def test_an_evaluation_that_reports_steps_is_not_part_of_the_training(listing):
    job("a", 0).train(0, 30).end()
    job("E", 12).train(10, 12, save_every=0).end(1)
    job("F", 31).train(10, 12, save_every=0).end(0)
    job("G", 40, script="evaluate.py").train(30, 30, setup_s=HOUR).end(1)
    assert figures(listing()["total"]) == (30, 240, {})


def test_a_start_that_fails_after_the_completion_counts_once_the_training_continues(listing):
    job("a", 0).train(0, 20).end(0)
    job("f", 21).train(20, 20, setup_s=2 * HOUR).fail().end(93)
    job("E", 23).train(20, 20, setup_s=HOUR).end(0)
    job("G", 24, script="evaluate.py").train(20, 20, setup_s=HOUR).end(1)
    job("g", 25).train(20, 20, setup_s=HOUR).end(143)
    assert names(listing()) == ["a"]
    job("b", 26).train(20, 30).end(0)
    job("H", 40).train(30, 30, setup_s=HOUR).end(1)
    found = listing()
    assert names(found) == ["afgb"]
    assert figures(found["total"]) == (30, 240, {"setup": 24, "between_jobs": 24})


def test_the_id_decides_where_it_is_known(listing):
    job("a", 0).train(0, 20).end()
    job("b", 20, save="/moved", id=8, former_ids=(7,)).train(20, 30).end()
    job("c", 30, save="/link", id=8, former_ids=(7,)).train(30, 40).end()
    job("R", 40, save="/link", id=9).train(10, 20).end()  # restored from a backup
    assert names(listing()) == ["abc", "R"]


def test_a_job_that_has_committed_nothing_is_lost_to_the_next(listing):
    job("a", 0).train(0, 5).end(1)
    job("b", 5).train(0, 10).end()
    assert figures(listing()["total"]) == (10, 80, {"recomputed": 40})


def test_the_time_of_a_missing_job_is_unknown(listing):
    job("a", 0).train(0, 20).end()
    job("c", 50).train(50, 60).end()
    assert figures(listing()["total"]) == (30, 240, {"unknown": 240})


def test_a_run_directory_that_was_used_again_has_two_trainings(listing, capsys):
    Written("run/attempt-1", MONDAY).train(0, 10).end(0)
    Written("run", MONDAY + 20 * HOUR, id=8, attempt=2).train(0, 30).end(0)
    assert [each["steps_gained"] for each in listing()["trainings"]] == [10, 30]
    main(["jobs"])
    assert [line.split()[-5] for line in capsys.readouterr().out.splitlines() if line.endswith(" run")] == ["10", "30"]


def test_a_damaged_earlier_attempt_does_not_hide_the_other_trainings(capsys):
    Written("run/attempt-1", MONDAY).train(0, 10).log("rollback").end(0)
    Written("run", MONDAY + 20 * HOUR, id=8, attempt=2).train(0, 30).end(0)
    job("a", 0, save="/other", id=9).train(0, 20).end()
    assert main(["jobs"]) == 1
    out, err = capsys.readouterr()
    assert "20 steps gained" in out
    assert "its history is damaged" in err


def test_the_weeks_add_up_to_the_training(tmp_path):
    write_long_training(tmp_path)
    training = Training([HistoryReader(each).read()[0] for each in sorted(tmp_path.iterdir())])
    weeks = training.weeks()
    assert [str(monday) for monday in weeks][:2] == ["2026-11-02", "2026-11-09"]
    assert sum(week.steps_gained for week in weeks.values()) == training.step
    assert sum(week.lost_hours for week in weeks.values()) == pytest.approx(training.account().lost_hours)
    assert weeks[datetime.date(2026, 11, 9)].all_hours == pytest.approx(7 * 24 * 1024)


def test_the_recorder_notes_what_each_round_trains(tmp_path):
    past = Past(tmp_path, trainer_save_dir="/of/the/script")
    past.opened()
    past.attached()
    past.entered(0, 0, 1, 2)
    assert past.read().training == TrainingMark(save="/of/the/script")
    state = past.job.state
    state.roster.agents["n0"].program = "my train.py 3f2a9c01b7de"
    state.attempt_id = new_attempt_id(8, 2000, 0)
    state.training.record = TrainingRecord(8, attempt_ids=(new_attempt_id(7, 1000, 0), state.attempt_id))
    past.recover()
    assert past.read().training == TrainingMark("my train.py", "/of/the/script", state.attempt_id, (7,))


def test_the_stored_jobs_of_an_earlier_release_form_their_trainings(listing):
    for name in ("killed", "stored", "bridge-skips", "bridge-full"):
        with tarfile.open(STORED / "job-99302b1e" / f"{name}.tar.xz") as archive:
            archive.extractall(name, [each for each in archive if "/history/" in each.name], filter="data")
    trainings = listing(*map(str, Path().glob("*/run")))["trainings"]
    assert [[Path(each).parent.name for each in training["run_dirs"]] for training in trainings] == [
        ["killed", "stored"],
        ["bridge-skips"],
        ["bridge-full"],
    ]
    assert [each["steps_gained"] for each in trainings] == [27, 18, 11]
    assert {each["save"] for each in trainings} == {"/tmp/sample-0.9.0/checkpoints"}
    assert trainings[0]["lost_gpu_hours"]["between_jobs"] > 0


def test_a_release_without_step_times_has_steps_and_no_hours(listing):
    run_dir = str(STORED / "finished" / "dce0f70")
    (training,) = listing(run_dir)["trainings"]
    assert (training["steps_gained"], training["goodput"], training["lost_gpu_hours"]) == (35, None, None)
    assert main(["report", run_dir, "--training", "-o", "page.html"]) == 0
    assert "no step times were reported" in Path("page.html").read_text()


@pytest.mark.parametrize("name", ["a", "E", "b"])
def test_the_report_finds_the_training_from_any_of_its_jobs_and_from_its_evaluation(name):
    job("a", 0).train(0, 20).end()
    job("E", 12).train(10, 10, setup_s=HOUR).end(0)
    job("B", 15, save="/branch", id=8).train(10, 30).end()
    job("b", 20).train(20, 30).end()
    Written("elsewhere/c", MONDAY + 30 * HOUR).train(30, 40).end()
    for words, count in (["--training"], 2), (["--jobs-in", "elsewhere"], 3):
        assert main(["report", name, *words]) == 0
        assert f"Training of {count} jobs" in Path(f"perdure-{name}-training.html").read_text()


def test_the_report_refuses_a_job_without_a_training(capsys):
    job("a", 0).train(0, 0).end(1)
    assert main(["report", "a", "--training"]) == 1
    assert "leave out --training" in capsys.readouterr().err


NOW = datetime.datetime(2027, 1, 9, 12)  # a Saturday


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        (("7d", "1w", "7 days", "1 week ago", "now-7days", "168H", "6d 24h"), "2027-01-02 12:00"),
        (("1w 2d", "9d"), "2026-12-31 12:00"),
        (("1 month", "30d"), "2026-12-10 12:00"),
        (("90min", "10:30", "today 10:30"), "2027-01-09 10:30"),
        (("13:00", "yesterday 13:00"), "2027-01-08 13:00"),
        (("Monday", "mon", "2027-01-04", "2027/1/4", "4.1.2027", "Jan 4", "4 January", "Jan 4, 2027"), "2027-01-04"),
        (("2027-01-04 09:00", "2027-01-04T09:00:00", "jan 4 9:00"), "2027-01-04 09:00"),
        (("last saturday",), "2027-01-02"),
        (("Dec 24",), "2026-12-24"),
    ],
)
def test_times_are_read_as_people_type_them(texts, expected):
    found = {text: parse_time(text, NOW.timestamp()) for text in texts}
    assert found == dict.fromkeys(texts, datetime.datetime.fromisoformat(expected).timestamp())


@pytest.mark.parametrize("text", ["7", "", "soon", "01/04/2027", "2027-02-30", "25:00", "inf", "nan", "9999-01-01"])
def test_an_unclear_or_future_time_is_refused_with_examples(text, capsys):
    with pytest.raises(SystemExit):
        main(["jobs", f"--since={text}"])
    assert "such as 7d" in capsys.readouterr().err
