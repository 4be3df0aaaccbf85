"""Job retries are enabled by default only if a scheduler can requeue the job."""

import pytest

from perdure.bin.launch.controller_command import retries_of
from perdure.protocol.settings import Settings

KNOB = "num_job_retries_on_failure"


@pytest.mark.parametrize(
    ("sources", "environ", "retries"),
    [
        ({}, {}, 0),
        ({}, {"SLURM_JOB_ID": "7"}, 2),
        ({KNOB: "perdure.toml"}, {}, 2),
        ({"save": "perdure.toml"}, {}, 0),
    ],
    ids=["by hand", "Slurm", "asked for", "another knob"],
)
def test_job_retries_need_slurm_or_an_explicit_setting(
    sources: dict[str, str], environ: dict[str, str], retries: int
) -> None:
    assert retries_of(Settings(), sources, environ).num_job_retries_on_failure == retries
