"""Golden transcripts of the order of a step's effects. `pytest --rewrite-docs` regenerates them; review the diff.

A transcript has one line for each optimizer update. `record_effects.py` lists the effects. "ask" means that the rank
asks whether the job stops. An effect that directly repeats itself appears once.
"""

from itertools import groupby
from pathlib import Path

HERE = Path(__file__).parent
RECORDER = str(HERE / "record_effects.py")
SETTINGS = {"exit_interval": 5, "standby_interval": 1, "async_save": False, "rescue": "on"}
"""A job stops after five steps, and no measured time decides what it saves."""


class Transcript:
    """The effects of one rank, in one or several jobs. `env` has the variable that the jobs need."""

    def __init__(self, directory):
        self._path = directory / "effects"
        self._text = ""
        self.env = {"STEP_EFFECTS": str(self._path)}

    def add_job(self):
        effects = [effect for effect, _ in groupby(self._path.read_text().splitlines())]
        self._path.unlink()
        self._text += ", ".join(["start", *effects]).replace(", update", "\n    update") + "\n"

    def assert_is_golden(self, name, config):
        golden = HERE / "transcripts" / f"{name}.txt"
        if config.getoption("--rewrite-docs"):
            golden.write_text(self._text)
        assert self._text == golden.read_text()
