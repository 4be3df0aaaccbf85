"""The README's switches and the NeMo-Run plugins' overrides, on one of Bridge's recipes."""

import re
import shlex
from pathlib import Path

import pytest

from perdure.integrations.megatron.overrides import SPELLINGS
from perdure.protocol.control.script_requests import PLUGIN_OVERRIDES
from perdure.protocol.exit_codes import ExitCode

from ...mentions import Mentions
from .jobs import DEADLINE_S, processes, reports

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

SCRIPT = "overrides_job.py"
README = Path(__file__).resolve().parents[3] / "README.md"
OF_PLUGINS = {
    "ft.calc_ft_timeouts": True,
    "ft.enable_ft_package": True,
    "train.exit_signal_handler": True,
    "train.exit_signal_handler_for_dataloader": True,
}


def readme_rows():
    """Return the overrides of each feature, as a shell passes them on."""
    section = README.read_text().partition("\n## Megatron\n")[2].partition("\n## ")[0]
    _header, *rows = re.findall(r"^\| (.+) \| (.+) \| .+ \| .+ \|$", section, re.MULTILINE)
    assert len(rows) == 7
    return {name.lower(): shlex.split(" ".join(re.findall("`(.+?)`", cell))) for name, cell in rows}


def variable(values):
    return {PLUGIN_OVERRIDES: ",".join(f"{path}={str(value).lower()}" for path, value in values.items())}


def value_in(result, path):
    block, field = path.split(".")
    return result[block][field]


def features(job):
    return set(re.findall("resiliency features: (.*)", job.output())[-1].split(", "))


@pytest.fixture
def results_of(plain):
    def run(*cases, env=None):
        return reports(plain({"cases": cases}, nproc=1, script=SCRIPT, env=env), "case")

    return run


def test_each_row_of_the_readme_sets_its_fields_with_or_without_the_blocks(results_of):
    rows = list(readme_rows().values())
    with_blocks = (
        "config.ft = FaultToleranceConfig(); config.nvrx_straggler = NVRxStragglerDetectionConfig(); "
        "config.inprocess_restart = InProcessRestartConfig()"
    )
    results = results_of(*({"before": before, "overrides": row} for before in ("", with_blocks) for row in rows))
    for row, result in zip(rows * 2, results, strict=True):
        for override in row:
            path, value = override.lstrip("+").split("=")
            assert str(value_in(result, path)) == value


def test_a_job_with_all_rows_of_the_readme_has_their_features(pretrain):
    rows = readme_rows()
    overrides = [override.replace("/scratch/checkpoints", "local") for row in rows.values() for override in row]
    job = pretrain({"overrides": overrides, "faults": ["raise:0:3"]}, nproc=1, script=SCRIPT)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert features(job) >= rows.keys()
    assert (len(job.log("recovered")), processes(job)) == (1, 1)


def test_a_dict_becomes_a_block_with_bridges_defaults_or_is_refused_with_a_spelling(results_of):
    added, misspelled, *others = results_of(
        {"overrides": ["+inprocess_restart.enabled=True", "+inprocess_restart.soft_timeout=45", "+ft={}"]},
        {"overrides": ["+ft.enabled=True"]},
        {"overrides": ["+peft.dim=8"]},
        {"before": "config.mixed_precision = None", "overrides": ["+mixed_precision.bf16=True"]},
        {"overrides": shlex.split(" ".join(SPELLINGS.values()))},
    )
    assert added["inprocess_restart"].items() >= {"enabled": True, "soft_timeout": 45, "hard_timeout": 90}.items()
    assert added["ft"]["enable_ft_package"] is False
    assert misspelled["error"] == Mentions("ft.enabled", "++ft.FIELD=VALUE", "enable_ft_package")
    peft, precision, as_advised = others
    assert peft["error"] == Mentions(SPELLINGS["peft"])
    assert precision["error"] == Mentions(SPELLINGS["mixed_precision"])
    assert as_advised["peft"]["dim"] == 32


@pytest.mark.release
def test_a_misspelled_field_ends_the_job_without_a_restart(pretrain):
    job = pretrain({"overrides": ["+ft.enabled=True"]}, nproc=1, script=SCRIPT)
    assert job.wait_end(DEADLINE_S) == ExitCode.FAILED
    assert job.reason() == Mentions("ft.enabled", "enable_ft_package")


def test_the_plugins_overrides_act_as_they_would_on_the_command_line(results_of):
    values = OF_PLUGINS | {"ft.calc_ft_timeouts": False}
    own_block = "config.ft = FaultToleranceConfig(calc_ft_timeouts=True, simulate_fault=True)"
    later_code = "assert config.ft.enable_ft_package; config.train.exit_signal_handler_for_dataloader = False"
    changed_later, *results = results_of(
        {"before": own_block, "overrides": [], "after": later_code},
        {"before": own_block, "overrides": ["train.exit_signal_handler=False"]},
        {"before": own_block},
        {"overrides": ["+ft.simulate_fault=True"]},
        {"overrides": []},
        {},
        env=variable(values),
    )
    assert changed_later["train"]["exit_signal_handler_for_dataloader"] is False
    for result in results:
        assert {path: value_in(result, path) for path in values} == values
    assert [result["ft"]["simulate_fault"] for result in results] == [True, True, True, False, False]


def test_the_plugins_overrides_reach_a_script_without_hydra(pretrain):
    job = pretrain({"overrides": None}, nproc=1, script=SCRIPT, env=variable(OF_PLUGINS))
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert "fault tolerance" in features(job)
    (result,) = reports(job, "configuration")
    assert {path: value_in(result, path) for path in OF_PLUGINS} == OF_PLUGINS
    assert list(job.home.rglob("checkpoints/perdure/ft_state.json"))
