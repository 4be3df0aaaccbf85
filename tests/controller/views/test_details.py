"""The rounds of a job as `perdure inspect --details` and `--json` show them."""

import json
from pathlib import Path

import pytest

from perdure.controller.core.state.events import InventoryReceived, StopAsked
from perdure.controller.history.records import LoggedLine
from perdure.controller.views.details import format_history, format_round
from perdure.controller.views.json_lines import encode_round
from perdure.protocol.faults import ExpiredTimeout, FaultKind
from perdure.protocol.names import AgentName

from ..synthetic_history import Past, running


@pytest.fixture
def past(tmp_path: Path) -> Past:
    return running(tmp_path)


def render(history, round=None, **options):
    lines = (
        format_history(history, **options) if round is None else format_round(history, history.round(round), **options)
    )
    return "\n".join(lines)


def test_round_shows_its_root_cause_and_times(past: Past) -> None:
    past.recover()
    past.complete(1)
    history = past.read()
    text = render(history)
    assert "budget      2 rounds, 1 rank fault\n" in text
    assert "ROUND 0" in text
    assert "3 ranks, 0 hot spares; formed in 0.500 s, ran 1.0 s to step 7" in text
    assert "ranks       ranks 0-2: n0/0-2" in text
    times, fault = (
        "10.0 ms (7.0 ms to stop the ranks, 3.0 ms to start the round)",
        "rank 1 (n0/1): ValueError: boom at /x/train.py:12, after 7 steps",
    )
    assert f"ended       {times}; 3 ranks, 0 hot spares; after {fault}\n" in text
    assert "exception of rank 1: slot n0/1, generation 1, pid 101, host n0" in text
    assert "at /x/train.py:12" in text
    assert '|   File "train.py", line 12, in train' in text
    assert "every rank returned" in text
    assert "ran 5.0 s to step 99" in text
    assert text.rstrip().endswith("code 0 (COMPLETED): completed")


def test_times_use_the_wall_clock_recorded_by_each_controller(past: Past) -> None:
    past.recover()
    past.now = 5.0  # another machine's clock
    past.opened(wall=1_800_000_100.0)
    history = past.read()
    assert history.rounds[0].began == pytest.approx(1_800_000_000.5)
    assert history.last == pytest.approx(1_800_000_100.0)
    assert "2 controller incarnations" in render(history)
    assert "controller incarnation 2 took over from the journal" in render(history, 1)


def test_node_replaced_while_no_controller_was_running(past: Past) -> None:
    """One event ends a round and starts the next. The new processes reuse the old slots and generations."""
    past.opened()
    past.attached(pid=200)
    history = past.read()
    assert "agent_lost of rank 0: slot n0/0, generation 1, pid 100," in render(history)
    assert [note.event for note in history.rounds[0].lines if note.level == "error"] == ["agent_lost"]


def test_killed_process_shows_its_signal_and_stderr_tail(past: Past) -> None:
    past.died(0, 2, stderr="terminate called\nwithout reason")
    text = render(past.read())
    assert "signal of rank 2" in text
    assert "killed by SIGKILL" in text
    assert "stderr      | terminate called\n              | without reason" in text
    assert "NO END" in text


def test_process_killed_by_perdure_shows_the_reason(past: Past) -> None:
    past.failed(0, 1, kind=FaultKind.SOFT_HANG, message="no progress for 2 s (soft_timeout=2)", detail="", stale_s=2.0)
    timeout = ExpiredTimeout("hard_timeout", label="hard_timeout=4")
    past.died(0, 1, code=-15, killed_by="no progress for 4 s (hard_timeout=4)", timeout=timeout)
    past.gathered(0, 0, 2)
    text = render(past.read())
    assert "2.00 s without progress at detection" in text
    assert "process     killed by SIGTERM, by perdure: no progress for 4 s (hard_timeout=4)" in text
    assert "killed: rank 1 (hard_timeout=4)" in text


def test_concurrent_failures_and_victims_are_listed_separately(past: Past) -> None:
    past.failed(0, 0, message="RuntimeError: Connection closed by peer", peer_error=True)
    past.failed(0, 1, after=0.001)
    past.failed(0, 2, after=0.001, message="KeyError: 'k'")
    text = render(past.read(), 0)
    assert "exception of rank 1" in text
    assert "also failed" in text
    assert "rank 2 (n0/2): KeyError: 'k'" in text
    assert "victims" in text
    assert "rank 0 (n0/0): RuntimeError: Connection closed by peer" in text


def test_repeated_root_cause_is_abbreviated_unless_its_round_is_selected(past: Past) -> None:
    past.recover()
    past.failed(1, 1)
    history = past.read()
    assert render(history).count("Traceback") == 1
    assert "root cause  the same as in round 0; exception of rank 1" in render(history)
    assert "Traceback" in render(history, 1)


def test_long_traceback_is_shortened_unless_its_round_is_selected(past: Past) -> None:
    past.failed(0, 1, detail="\n".join(f"frame {number}" for number in range(100)))
    history = past.read()
    assert "70 lines omitted, shown with --round" in render(history)
    assert "frame 99" in render(history)
    assert "frame 50" not in render(history)
    assert "frame 50" in render(history, 0)


def test_budgets_are_counted_against_their_limits(tmp_path: Path) -> None:
    past = Past(tmp_path, max_rank_faults=5, max_iterations=8)
    past.opened()
    past.attached()
    past.entered(0, 0, 1, 2)
    past.recover()
    text = render(past.read())
    assert "budget      2 of 8 rounds (max_iterations), 1 of 5 rank faults (max_rank_faults)" in text
    assert "rank fault 1 of 5, round 2 of 8" in text


def test_a_restart_for_a_returned_port_counts_against_no_limit(tmp_path: Path) -> None:
    past = running(tmp_path, max_iterations=8)
    past.recover()
    past.store([LoggedLine(past.wall, "ports_back", "a port works again", round=1, fields={"is_free_restart": True})])
    assert "1 of 8 rounds (max_iterations)" in render(past.read())


def test_text_from_ranks_cannot_control_the_terminal(past: Past) -> None:
    past.failed(0, 1, message="bad\x1b[2J", detail="a\x1b[31m\nb\x07")
    text = render(past.read())
    assert text.replace("\n", "").isprintable()


def test_json_output_has_one_complete_object_per_round(past: Past) -> None:
    past.recover()
    past.complete(1)
    history = past.read()
    first, second = [json.loads(encode_round(history, chapter)) for chapter in history.rounds]
    assert (first["round"], first["outcome"], first["world_size"], first["end"]) == (0, "fault", 3, None)
    assert first["phases"] == {
        "abort_ms": 7.0,
        "respawn_ms": 0.0,
        "backoff_ms": 0.0,
        "plan_ms": 0.0,
        "enter_ms": 3.0,
        "total_ms": 10.0,
    }
    assert first["cause"]["life"] == 1
    assert first["cause"]["kind"] == "exception"
    assert first["cause"]["detail"].startswith("Traceback")
    assert first["seats"]["1"] == {"slot": "n0/1", "generation": 1, "life": 1, "pid": 101, "host": "n0"}
    assert (second["round"], second["outcome"]) == (1, "completed")
    assert second["end"] == {"code": 0, "reason": "completed"}


def test_job_that_never_ran_shows_its_exit_status(tmp_path: Path) -> None:
    past = Past(tmp_path)
    past.opened()
    past.write(StopAsked(143, "SIGTERM to the controller"))
    past.tick(20.0)
    history = past.read()
    assert "code 143 (TERMINATED): SIGTERM to the controller" in render(history)
    assert json.loads(encode_round(history, history.forming))["end"]["code"] == 143


# ---- checkpoints ----------------------------------------------------------------------------------------------


def test_committed_and_resumed_checkpoints_are_listed(tmp_path: Path) -> None:
    past = Past(tmp_path, save="/saves")
    past.opened()
    past.attached()
    past.write(InventoryReceived(AgentName("n0"), "tcp://n0", ()), 0.1)
    past.entered(0, 0, 1, 2)
    for step in range(10, 90, 10):
        past.saved(step, 0)
    past.recover()
    past.complete(1)
    history = past.read()
    text = render(history)
    assert text.count("resumed     from step 80 (round 0), durable tier, saved by 3 ranks\n") == 1
    assert "step 10 (round 0) is committed: 3 ranks, 3.0 kB; written in 0.25 s\n" in text
    assert "... 2 more, shown with --round ..." in text
    assert "step 40 (round 0) is committed" not in text
    assert "step 40 (round 0) is committed" in render(history, 0)
    first, second = (json.loads(encode_round(history, chapter)) for chapter in history.rounds)
    assert [each["step"] for each in first["checkpoints"]] == list(range(10, 90, 10))
    assert (first["resume"], second["checkpoints"]) == (None, [])
    assert (second["resume"]["step"], second["resume"]["local"], second["resume"]["durable"]) == (80, False, True)


def test_perdures_own_frames_are_hidden_unless_requested(past: Past) -> None:
    own = '  File "/venv/site-packages/perdure/worker_runtime/rank/entry.py", line 9, in call\n    run()\n    ^^^^^\n'
    past.failed(
        0, 1, detail=f'Traceback:\n{own * 2}  File "/perdure/train.py", line 3, in train\n    step()\n{own}Boom'
    )
    hidden = [line.partition("| ")[2] for line in render(past.read()).splitlines() if "| " in line]
    user = ['  File "/perdure/train.py", line 3, in train', "    step()"]
    assert hidden == ["Traceback:", "  [2 frames of perdure]", *user, "  [1 frame of perdure]", "Boom"]
    assert render(past.read(), all_frames=True).count("entry.py") == 3
