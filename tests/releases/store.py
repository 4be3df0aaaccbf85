"""Writes the last release's outcomes of the rows that CI compares. Run it as `python -m tests.releases.store`."""

import json
import tempfile
from pathlib import Path

from .outcomes import Machine, cached_outcome
from .table import VARIED
from .versions import unpack

STORED = Path(__file__).with_name("stored.json")
IN_CI = (
    "ddp-killed",
    "local_sgd-slow_before_forward-killed",
    "reducing_optimizer-accumulation-killed",
    "epochs-second_job-killed",
    "best_model-local_tier-killed",
)
"""The arithmetic of these programs is exact, so that their bits depend neither on the CPU nor on torch's version."""


def main():
    release = unpack()
    outcomes = {}
    with tempfile.TemporaryDirectory() as folder:
        for name in IN_CI:
            outcomes[name], _ = cached_outcome(VARIED[name], release, Machine(), Path(folder, name))
    STORED.write_text(json.dumps({"release": release.name, "outcomes": outcomes}, indent=1) + "\n")


if __name__ == "__main__":
    main()
