"""`perdure jobs` lists every job that it can read, and blames a node only for faults that may be the node's."""

import json
import os
import time
from pathlib import Path

import pytest

from perdure.cli import job_list
from perdure.cli.main import main
from perdure.controller.journal.run_directory import RunDirectory
from perdure.protocol.faults import FaultKind
from perdure.protocol.messages.controller_agent import ExitRecord, SlotPhase
from perdure.protocol.names import AgentName
from perdure.protocol.reports.node_health import HealthFinding, NodeHealth, Problem

from ..controller.synthetic_history import Past, running


@pytest.fixture
def jobs(tmp_path, monkeypatch, capsys):
    """Runs the command, and returns its exit code, stdout and stderr."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PERDURE_RUN_DIR", raising=False)
    return lambda *words: (main(["jobs", *words]), *capsys.readouterr())


def job(name, killed_on=None, age_s=1000, parent="perdure-runs", other="n9", steps=10):
    """Record a job on n0 and one other node, whose rank is killed if that node is named."""
    past = Past(Path(parent, name), job=name)
    past.opened(time.time() - age_s, expected=2)
    past.attached()
    past.attached(other := killed_on or other, slots=1)
    past.entered(0, 0, 1, 2)
    past.entered(0, 0, agent=other)
    past.trained(0, range(1, steps + 1))
    if killed_on:
        past.reported(past.state(other, 0, SlotPhase.GONE, round=0, step=10, exit=ExitRecord(-9)))
        past.gathered(0, 0, 1, 2)
        past.tick(1.0)
    past.read()
    return past


def test_jobs_are_listed_oldest_first_with_the_values_of_status(jobs, capsys):
    done = running(Path("perdure-runs/z"), time.time() - 2000, job="z")
    done.trained(0, range(1, 100))
    done.complete(0)
    done.read()
    job("a")
    code, out, err = jobs()
    assert (code, err) == (0, "")
    rows = [line.split()[:2] for line in out.splitlines() if "perdure-runs/" in line]
    assert rows == [["z", "completed"], ["a", "unresponsive"]]
    first = json.loads(jobs("--json")[1])["jobs"][0]
    main(["status", first["run_dir"], "--json"])
    status = json.loads(capsys.readouterr().out)
    assert (first["goodput"], first["step"], first["exit_code"]) == (status["goodput"]["ratio"], 99, 0)
    assert f"{first['goodput'] * 100:.1f} %" in out


def test_nodes_that_failed_in_several_jobs_form_a_host_list(jobs):
    for name, node in zip("abcde", ("n1", "n1", "n2", "n2", "n5"), strict=True):
        job(name, node)
    Path("perdure-runs/latest").symlink_to("e")
    assert jobs("--bad-nodes") == (0, "n[1-2]\n", "")
    assert jobs("--bad-nodes", "--min-jobs", "1")[1] == "n[1-2]\n"
    assert jobs("--bad-nodes", "--min-jobs", "3")[1] == "\n"
    assert jobs("--bad-nodes", "perdure-runs/a", "perdure-runs/a/")[:2] == (0, "\n")
    assert jobs()[1].endswith("--exclude='n[1-2]'\n")
    first = json.loads(jobs("--json")[1])["bad_nodes"][0]
    assert (first["node"], first["faults"], first["jobs"]) == ("n1", 2, ["a", "b"])


@pytest.mark.parametrize(
    ("fault", "listed"),
    [
        ({}, ""),
        ({"kind": FaultKind.HEALTH_CHECK}, "n0"),
        ({"kind": FaultKind.SIGNAL}, "n0"),
    ],
)
def test_a_bug_of_the_program_is_not_blamed_on_its_node(jobs, fault, listed):
    for name in "ab":
        past = running(Path("perdure-runs", name), job=name)
        past.recover(**fault)
    assert jobs("--bad-nodes")[1] == f"{listed}\n"


def test_injected_faults_and_crashes_at_one_line_do_not_count(jobs, monkeypatch):
    for name in "ab":
        past = running(Path("perdure-runs", name))
        for round in range(2):
            past.recover(round, kind=FaultKind.SIGNAL)
        job(f"killed-{name}", "n1")
    assert jobs("--bad-nodes", "--min-jobs", "1")[1] == "n1\n"
    monkeypatch.setattr("perdure.controller.model.incidents._is_injected", lambda _: True)
    assert jobs("--bad-nodes", "--min-jobs", "1")[1] == "\n"


def test_the_nodes_that_a_job_left_for_its_requeue_count(jobs):
    job("a", "n1")
    (job("b").path / "bad-nodes").write_text("n1\n")
    assert jobs("--bad-nodes")[1] == "n1\n"


def with_broken_gpu(name, age_s):
    past = job(name, age_s=age_s)
    finding = HealthFinding(Problem.BROKEN_GPU, "GPU 0 has fallen off the bus (Xid 79)", 0)
    past.write(NodeHealth(AgentName("n9"), 0, (finding,)))
    found_at = past.wall
    past.tick(30.0)
    past.read()
    return found_at


def test_one_failed_health_check_lists_a_node_with_its_evidence_and_time(jobs):
    at = with_broken_gpu("a", 1000)
    assert jobs("--bad-nodes")[1] == "n9\n"
    assert jobs("--bad-nodes", "--min-jobs", "2")[1] == "\n"
    ((evidence,),) = (node["evidence"] for node in json.loads(jobs("--json")[1])["bad_nodes"])
    assert (evidence["job"], evidence["reason"], evidence["at"]) == ("a", "broken_gpu", pytest.approx(at, abs=1))
    when = time.strftime("%Y-%m-%d %H:%M:%S %z", time.localtime(evidence["at"]))
    assert f"\n{when}  job a: n9 has a broken GPU (GPU 0 has fallen off the bus (Xid 79))\n" in jobs()[1]


@pytest.mark.parametrize(("days", "listed"), [(6.9, "n9"), (7.1, "")])
def test_a_node_leaves_the_list_after_a_week(jobs, days, listed):
    with_broken_gpu("a", days * 24 * 3600)
    assert jobs("--bad-nodes")[1] == f"{listed}\n"


@pytest.mark.parametrize(("agent", "steps", "listed"), [("n9", 10, ""), ("n9.1", 10, ""), ("n9", 0, "n9")])
def test_a_node_leaves_the_list_once_a_later_job_has_trained_on_it(jobs, agent, steps, listed):
    job("earlier", age_s=2000)
    with_broken_gpu("a", 1000)
    assert jobs("--bad-nodes")[1] == "n9\n"
    job("later", age_s=500, other=agent, steps=steps)
    assert jobs("--bad-nodes")[1] == f"{listed}\n"


def test_a_later_fault_does_not_keep_a_failed_check_in_force(jobs):
    with_broken_gpu("a", 1000)
    job("later", "n9", age_s=500)
    assert jobs("--bad-nodes")[1] == "\n"


def test_faults_after_which_the_node_has_trained_on_do_not_add_up(jobs):
    for name in "ab":
        past = running(Path("perdure-runs", name), job=name)
        past.recover(kind=FaultKind.SIGNAL)
        past.trained(1, range(8, 20))
        past.read()
    assert jobs("--bad-nodes", "--min-jobs", "1")[1] == "\n"


def test_unreadable_directories_do_not_hide_the_others(jobs, monkeypatch):
    job("a", "n1")
    torn = job("torn", "n1").file
    torn.write_bytes(torn.read_bytes() + b"\xff\n")
    job("garbage").file.write_text("garbage\n")
    newer = job("newer").file
    newer.write_text('{"version": 999}\n')
    odd = job("odd").file
    with odd.open("a") as file:
        file.write('{"type":"line","at":1,"event":"checkpoint","text":""}\n')
    Path("perdure-runs/notes.txt").touch()
    code, out, err = jobs("perdure-runs", "missing")
    assert (code, out.count("unreadable"), out.count("unresponsive"), err.count("\n")) == (1, 4, 2, 5)
    assert jobs("--bad-nodes")[:2] == (1, "n1\n")
    assert sum(bool(each["error"]) for each in json.loads(jobs("--json")[1])["jobs"]) == 4


def test_a_job_that_could_not_start_has_failed(jobs):
    RunDirectory(Path("perdure-runs/a")).write_exit_status(78, "a bad setting")
    code, out, _ = jobs()
    assert (code, "failed (78)" in out) == (0, True)


def test_a_directory_that_does_not_respond_is_skipped(jobs, monkeypatch):
    os.mkfifo(fifo := job("a").path / "verdict.json")
    monkeypatch.setattr(job_list, "READ_TIMEOUT_S", 0.05)
    monkeypatch.setattr(job_list, "_read", lambda _: fifo.read_bytes())
    code, out, err = jobs()
    fifo.write_bytes(b"")  # ends the abandoned thread
    assert (code, "unreadable" in out, "was not read within" in err) == (1, True, True)


def test_names_stay_text(jobs):
    node = "[red]n,\x1b[2J\x9b"
    job("[bold]:smile:\x1b[2J\n", node)
    job("b", node, parent=os.fsdecode(b"\xff"))
    for form in ([], ["--json"], ["--bad-nodes"]):
        code, out, err = jobs("perdure-runs", os.fsdecode(b"\xff"), *form)
        assert all(line.isprintable() for line in (out + err).split("\n"))
        assert form or r"[bold]:smile:\x1b[2J\n" in out
    assert (code, out, "left out the node" in err) == (1, "\n", True)


def test_the_default_places_are_those_of_the_other_commands(jobs, monkeypatch):
    assert jobs("--bad-nodes")[:2] == (0, "\n")
    assert "found no job" in jobs()[2]
    job("a")
    job("run", parent=".")
    monkeypatch.setenv("PERDURE_RUN_DIR", str(job("far", parent="x/y").path))
    Path("chat/history").mkdir(parents=True)
    Path("journal").touch()
    assert sorted(each["job"] for each in json.loads(jobs("--json")[1])["jobs"]) == ["a", "far", "run"]
