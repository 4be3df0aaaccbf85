"""The retries of a job: somebody must be there who can queue it again."""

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
def test_a_job_asks_to_be_queued_again_where_somebody_can_do_that(
    sources: dict[str, str], environ: dict[str, str], retries: int
) -> None:
    assert retries_of(Settings(), sources, environ).num_job_retries_on_failure == retries
