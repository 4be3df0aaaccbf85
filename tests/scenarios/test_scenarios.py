"""Golden transcripts of restarts: each *.txt in this directory is replayed and must produce the same text."""

from datetime import datetime
from pathlib import Path

import pytest

from perdure.controller.log.lines import LogRecord, readable

from ..tree import tracked_in
from .player import ScenarioPlayer

FOLDER = Path(__file__).resolve().parent
SCENARIOS = sorted(path.stem for path in tracked_in("tests/scenarios", ".txt"))


def split(text: str) -> tuple[str, list[tuple[str, str]]]:
    """Split a scenario into its heading and its (commands, result) blocks."""
    heading, *blocks = text.strip().split("\n\n")
    found = [block.partition("\n----")[::2] for block in blocks]
    return heading, [(commands, result.strip("\n")) for commands, result in found]


def play(text: str) -> str:
    heading, blocks = split(text)
    player = ScenarioPlayer()
    played = [f"{commands}\n----\n{player.play(commands)}".rstrip() for commands, _ in blocks]
    return "\n\n".join([heading, *played]) + "\n"


@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(name: str, rewrite: bool) -> None:
    path = FOLDER / f"{name}.txt"
    before = path.read_text()
    now = play(before)
    if rewrite:
        path.write_text(now)
    else:
        assert now == before, "the transcript has changed; to accept it, run pytest tests/scenarios --rewrite-scenarios"


@pytest.mark.parametrize("name", SCENARIOS)
def test_each_event_of_a_scenario_is_one_complete_line(name: str) -> None:
    player = ScenarioPlayer()
    for commands, _ in split((FOLDER / f"{name}.txt").read_text())[1]:
        player.play(commands)
    for said in player.world.controller.log:
        line = LogRecord(
            datetime.now(),
            1,
            said.level,
            "job",
            said.round,
            said.rank,
            said.slot,
            said.host or "n0",
            said.event,
            said.text,
        )
        (shown,) = readable(line, "n0").decode().splitlines()
        assert shown.endswith(said.text.rpartition("\n")[2][-20:].rstrip())
        assert "..." not in shown


def test_there_are_scenarios() -> None:
    assert len(SCENARIOS) >= 8
