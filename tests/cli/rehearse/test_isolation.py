"""The settings of a rehearsal's jobs are valid, and lead to none of the user's directories."""

from argparse import Namespace

import pytest

from perdure.cli import configuration
from perdure.cli.rehearse.isolation import job_environment
from perdure.protocol.config.knobs import KnobKind
from perdure.protocol.settings import KNOBS

FOLDERS = [name for name, knob in KNOBS.items() if knob.kind is KnobKind.DIRECTORY]
PRODUCTION = """
save_interval = 1000
non_persistent_save_interval = 100
replication = 2
calc_ft_timeouts = true
safety_factor = 3
gpu_relative_perf_threshold = 0.5
active_world_size = 512
world_size_multiple_of = 8
""" + "".join(f'{name} = "/real/{name}"\n' for name in FOLDERS)


@pytest.mark.parametrize("steps", [3, 30])
@pytest.mark.parametrize("file", ["", PRODUCTION], ids=["defaults", "production"])
def test_no_source_can_name_a_real_directory(tmp_path, file, steps):
    (tmp_path / "perdure.toml").write_text(file)
    environ = {"PERDURE_SOFT_TIMEOUT": "7", "SLURM_JOB_ID": "1", "PERDURE_CONTROLLER": "real:1", "HOME": "/home"}
    environment = job_environment(environ, configuration.load(Namespace(), environ, tmp_path), tmp_path, 2, steps)
    used = configuration.load(Namespace(), environment, tmp_path)
    assert used.sources.keys() >= set(FOLDERS), "the script could set the others"
    assert not any("/real" in str(getattr(used.settings, name)) for name in FOLDERS)
    assert environ.keys() & environment.keys() == {"PERDURE_SOFT_TIMEOUT", "HOME"}
    assert (used.settings.soft_timeout, used.settings.world_size_multiple_of) == (7, 1)


@pytest.mark.parametrize(("more", "interval"), [({}, 1), ({"standby_interval": "off"}, None)])
def test_replication_alone_rehearses_standby_checkpoints_and_uses_no_shared_memory(tmp_path, more, interval):
    chosen = configuration.load(Namespace(replication="1", **more), {}, tmp_path)
    used = configuration.load(Namespace(), job_environment({}, chosen, tmp_path, 2, 30), tmp_path).settings
    assert (used.standby_interval, used.replication, used.non_persistent_local_ckpt_dir) == (interval, 0, None)
