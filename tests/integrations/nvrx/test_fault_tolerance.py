"""`RankMonitorClient`: what the agent sees, and what the trainer gets back."""

import json
import re
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from time import monotonic
from typing import Any

from perdure.protocol.messages.agent_rank import HoldSteps, Returned
from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent.machine.hang import Limits, check_hang, progress_of

from ...worker_runtime.harness import Rank, trainer

HEAD = """
import json
from perdure.integrations.nvrx.fault_tolerance import RankMonitorClient, RankMonitorClientError
client = RankMonitorClient()
def refused(call, *arguments):
    try:
        call(*arguments)
    except RankMonitorClientError as error:
        return str(error)
    raise AssertionError("not refused")
"""
PAUSE = """
def pause(*values):
    print(json.dumps(values), flush=True)
    os.read(int(os.environ["PERDURE_RANK_FD"]), 1000)
"""


class Script:
    """A script without a resilient function, which stops at each `pause` and reports its values."""

    def __init__(self, rank: Rank) -> None:
        self.rank = rank
        self._released = monotonic()

    def next(self) -> list[Any]:
        """Return the values that the script reports at its next pause."""
        assert self.rank.process.stdout is not None
        line = self.rank.process.stdout.readline()
        assert line, self.rank.process.communicate()
        return json.loads(line)

    def go_on(self) -> list[Any]:
        self._released = monotonic()
        self.rank.send(HoldSteps(0))  # any packet does
        return self.next()

    def is_healthy(self, after_s: float) -> bool:
        """Return whether the agent would report no hang this long after `go_on` began, however slow the script was."""
        return not self.hangs(self._released + after_s - monotonic())

    def hangs(self, after_s: float) -> str:
        """Return the hang that the agent would report after this much inactivity, or an empty string."""
        verdict = check_hang(
            progress_of(self.rank.page.read()), monotonic() + after_s, Limits(self.rank.settings), with_ping=True
        )
        return verdict.text if verdict.soft else ""


@contextmanager
def script(source: str, settings: Settings | None = None) -> Generator[Script]:
    with trainer(HEAD + PAUSE + source, settings=settings or Settings()) as rank:
        yield Script(rank)


def test_heartbeats_and_sections_have_their_own_timeouts() -> None:
    source = """
pause()
client.init_workload_monitoring()
pause()
client.send_heartbeat()
pause()
client.start_section("step")
client.start_section("checkpointing")
client.end_section("step")
pause()
client.end_all_sections()
pause()
client.shutdown_workload_monitoring()
pause()
"""
    with script(source) as run:
        run.next()
        assert run.hangs(1e6) == "", "a script that does not use the client"
        run.go_on()
        assert run.is_healthy(1799)
        assert "initial_rank_heartbeat_timeout=1800" in run.hangs(1800)
        run.go_on()
        assert run.is_healthy(299)
        assert re.search(r"no heartbeat for 3\d\d\..*timeout=300\b", run.hangs(300))
        run.go_on()
        assert run.is_healthy(599), "the first sections are warm-up"
        assert re.search(r"in section 'checkpointing' for 6\d\d\..*timeout=600\b", run.hangs(600))
        run.go_on()
        assert run.is_healthy(599)
        assert re.search(r"outside of sections for 6\d\d\..*timeout=600\b", run.hangs(600))
        run.go_on()
        assert run.hangs(1e6) == ""


def test_invalid_calls_are_refused_with_the_reason() -> None:
    source = """
early = refused(client.start_section, "step")
client.init_workload_monitoring()
client.start_section("step")
pause(
    early,
    refused(client.init_workload_monitoring),
    refused(client.start_section, "stpe"),
    refused(client.start_section, "step"),
    refused(client.end_section, "setup"),
    refused(client.calculate_and_set_section_timeouts),
    client.calculate_and_set_section_timeouts(skip_if_not_ready=True),
)
"""
    with script(source) as run:
        early, again, unknown, is_open, is_closed, too_early, skipped = run.next()
    assert "call init_workload_monitoring() first" in early
    assert "already initialized" in again
    assert (
        "'stpe' has no timeout (known sections: setup, step, checkpointing): add it to rank_section_timeouts" in unknown
    )
    assert "'step' is already open" in is_open
    assert "'setup' is not open" in is_closed
    assert "cannot calculate timeouts yet; not measured so far: setup, step, checkpointing" in too_early
    assert skipped is False


def test_without_an_agent_the_error_says_how_to_start() -> None:
    with trainer(HEAD + "print(refused(client.init_workload_monitoring))", env={"PERDURE_RANK_FD": "900"}) as rank:
        code, stdout, _ = rank.end()
    assert code == 0
    assert "cannot start monitoring" in stdout
    assert "perdure run -- python YOUR_SCRIPT" in stdout


MEGATRON = """
import os, json

class Watch:
    \"\"\"The calls that Megatron-LM and Megatron Bridge make, at the same places.\"\"\"

    def __init__(self, folder, warm_up=1):
        self.path, self.warm_up = os.path.join(folder, "ft_state.json"), warm_up
        self.steps = self.evaluations = self.saves = 0
        self.client = RankMonitorClient()
        self.client.init_workload_monitoring(num_warmup_iters=warm_up)
        if os.path.exists(self.path):
            with open(self.path) as file:
                self.client.load_state_dict(json.load(file))
        self.shown = f"Timeouts={self.client.section_timeouts}"
        self.client.start_section("setup")
        self.in_setup = True

    def begin(self, count):
        if self.in_setup:
            self.client.end_section("setup")
            self.in_setup = False
        if count >= self.warm_up:
            self.client.start_section("step")

    def end(self, count):
        if count >= self.warm_up:
            self.client.end_section("step")
        return count + 1

    def save(self):
        self.client.start_section("checkpointing")
        self.client.end_section("checkpointing")
        self.saves += 1
        self.learn(False)

    def learn(self, closing):
        self.client.calculate_and_set_section_timeouts(
            selected_sections=["setup", "step", "checkpointing"], calc_out_of_section=closing
        )
        with open(self.path, "w") as file:
            json.dump(self.client.state_dict(), file)

    def close(self):
        self.learn(True)
        self.client.shutdown_workload_monitoring()

def run(folder, act=lambda step: None):
    watch = Watch(folder)
    for step in range(20):
        watch.begin(watch.steps)
        act(step)
        watch.steps = watch.end(watch.steps)
        if step % 10 == 9:
            watch.save()
            watch.begin(watch.evaluations)
            watch.evaluations = watch.end(watch.evaluations)
    watch.close()
    return watch.shown
"""


def test_megatron_s_calls_calculate_timeouts_that_the_next_run_loads(tmp_path: Path) -> None:
    source = f"{MEGATRON}\nprint(run({str(tmp_path)!r}))\nprint(run({str(tmp_path)!r}))\n"
    with trainer(HEAD + source, settings=Settings()) as rank:
        code, stdout, stderr = rank.end()
    first, second = stdout.splitlines()
    assert (code, stderr) == (0, "")
    assert "section={'setup': 600.0, 'step': 180.0, 'checkpointing': 420.0}, out_of_section=300.0" in first
    assert "is_out_of_section_calculated=True" in second
    state = json.loads((tmp_path / "ft_state.json").read_text())["current_timeouts"]["section"]
    assert state["calculated_sections"] == ["checkpointing", "setup", "step"]
    assert 0 < state["section"]["step"] < 180.0


def test_a_client_lasts_for_all_rounds_of_a_resilient_function() -> None:
    """An interrupt closes the round's sections, but the trainer may still call `end_section` for them."""
    source = f"""{HEAD}
import ctypes
@perdure.resilient
def train(round):
    if round.index == 0:
        client.init_workload_monitoring()
        client.start_section("setup")
        with round.section("step"):
            client.start_section("checkpointing")
            round.ping(1)
            while True:
                time.sleep(0.01)
    client.end_section("setup")
    with round.section("checkpointing"):
        client.start_section("step")
    round.ping(2)
    client.end_section("step")
train()
"""
    with trainer(source, settings=Settings()) as rank:
        rank.start()
        rank.wait_page(1)
        assert {each.name for each in rank.page.read().sections} == {"setup", "step", "checkpointing"}
        ready = rank.interrupt()
        rank.enter(1, port=ready.port)
        rank.receive()
        rank.wait_page(2)
        assert rank.expect(Returned) == Returned(1)
        beat = rank.page.read()
        assert beat.sections == ()
        assert beat.watched_ns
        assert rank.finish()[0] == 0
