"""The batch scripts that NeMo-Run itself writes with the plugins. tests/slurm runs one of them."""

import json
import re
import subprocess

import pytest

from perdure.protocol.control.script_requests import PLUGIN_OVERRIDES

from ..mentions import Mentions
from .other_tools import ROOT

SUBMIT = """
import json, sys, warnings
from pathlib import Path
import nemo_run as run
from perdure.launchers.nemo_run import FaultTolerancePlugin, PreemptionPlugin, UnsupportedJob

def written(task, *plugins, **options):
    executor = run.SlurmExecutor(account="a", packager=run.Packager(), nodes=2, ntasks_per_node=8, **options)
    return written_by(executor, task, plugins)

def written_by(executor, task, plugins):
    with run.Experiment("it") as experiment:
        experiment.add(task, executor=executor, name="train", plugins=list(plugins))
        experiment.dryrun(log=False, delete_exp_dir=False)
        folder = Path(experiment._exp_dir)
        started = folder / "train" / "scripts" / "train.sh"
        return (folder / "train_sbatch.sh").read_text(), started.read_text().strip() if started.exists() else ""

def refused(executor, **options):
    try:
        FaultTolerancePlugin().setup(run.Script("t.py"), executor)
    except UnsupportedJob as error:
        return str(error)

def arguments(given):
    return [f"ft.calc={given.calc_ft_timeouts}"]

Path("t.py").write_text("from megatron.bridge.training.pretrain import pretrain")
Path("other.py").write_text("import megatron.core  # not: import megatron.bridge.training")

def warned(task, plugin):
    with warnings.catch_warnings(record=True, action="always") as caught:
        plugin.setup(task, run.SlurmExecutor(account="a", tunnel=run.LocalTunnel(job_dir="jobs")))
    return [" ".join(task.args), *(str(each.message) for each in caught)]

def warnings_of(**options):
    executor = run.SlurmExecutor(account="a", tunnel=run.LocalTunnel(job_dir="jobs"), **options)
    task = script()
    with warnings.catch_warnings(record=True, action="always") as caught:
        for plugin in both:
            plugin.setup(task, executor)
    return [str(each.message) for each in caught]

def of_manual():
    def write(task, executor, plugins):
        found.extend(written_by(executor, task, plugins))

    found = []
    run.run = write
    options = {"account": "a", "packager": run.Packager()}
    exec(Path("manual.py").read_text(), {"run": run, "task": script(), "your_options": options})
    return found

def script(path="t.py"):
    return run.Script(path, args=["--lr", "3"], entrypoint="python")

both = FaultTolerancePlugin(num_in_job_restarts=7), PreemptionPlugin(preempt_time=90)
group = run.SlurmExecutor(account="a")
group.run_as_group = True
further = FaultTolerancePlugin(script_args_converter_fn=arguments)
switched = FaultTolerancePlugin(calc_ft_timeouts=False), PreemptionPlugin(enable_exit_handler_for_data_loader=False)
template = run.SlurmTemplate(template_inline="numactl --localalloc {{ command }}")
print("RESULT" + json.dumps({
    "script": written(script(), *both),
    "reversed": written(script(), *reversed(both)),
    "container": written(script(), further, container_image="nvcr.io/x", srun_args=["--mpi=pmix"]),
    "inline": written(run.Script(inline="echo 'a b' && python t.py"), FaultTolerancePlugin()),
    "other": written(script("other.py"), *both),
    "converted": warned(script("other.py"), further),
    "unread": warned(script("/opt/absent.py"), FaultTolerancePlugin()),
    "declared": warned(script("/opt/absent.py"), FaultTolerancePlugin(bridge=True)),
    "shell": warned(run.Script("train.sh"), FaultTolerancePlugin(bridge=True)),
    "switches": written(script(), *switched),
    "no_handler": written(script(), PreemptionPlugin(enable_exit_handler=False)),
    "template": warnings_of(launcher=template, ntasks_per_node=8),
    "fewer": warnings_of(ntasks_per_node=8, gpus_per_task=1),
    "more": warnings_of(ntasks_per_node=1, gpus_per_node=8),
    "unchanged": [
        *warnings_of(ntasks_per_node=8, gpus_per_node=8),
        *warnings_of(ntasks_per_node=8, gpus_per_node=8, launcher="torchrun"),
        *warnings_of(ntasks_per_node=1, torchrun_nproc_per_node=4, gpus_per_node=8, launcher=run.FaultTolerance()),
    ],
    "manual": of_manual(),
    "off": written(script(), FaultTolerancePlugin(enable_ft_package=False)),
    "refused": [refused(run.LocalExecutor()), refused(group)],
}))
"""


@pytest.fixture(scope="module")
def reported(tmp_path_factory: pytest.TempPathFactory, run_with_launcher) -> dict[str, list[str]]:
    folder = tmp_path_factory.mktemp("nemo")
    (folder / "submit.py").write_text(SUBMIT)
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs" / "megatron.md").read_text(), re.DOTALL)
    (snippet,) = (block for block in blocks if "nemo_run" in block)
    (folder / "manual.py").write_text(snippet)
    output = run_with_launcher("nemo_run", "submit.py", folder=folder)
    return json.loads(output.partition("RESULT")[2])


pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("nemo")]


def last_srun(batch: str) -> str:
    return re.findall(r"^srun --output .*$", batch, re.MULTILINE)[-1]


def overrides_in(batch: str) -> list[str]:
    return [word for line in re.findall(f"^export {PLUGIN_OVERRIDES}=(.*)$", batch, re.M) for word in line.split(",")]


def test_perdure_starts_the_ranks_and_srun_kills_no_task(reported: dict[str, list[str]]) -> None:
    batch, started = reported["script"]
    assert started.endswith("exec perdure run --nproc 8 -- python -m perdure.megatron t.py --lr 3")
    assert overrides_in(batch) == [
        "ft.calc_ft_timeouts=true",
        "ft.enable_ft_package=true",
        "train.exit_signal_handler=true",
        "train.exit_signal_handler_for_dataloader=true",
    ]
    for line in ("#SBATCH --no-kill", "#SBATCH --ntasks-per-node=1", "#SBATCH --signal=B:USR1@90"):
        assert line in batch.splitlines()
    for variable in (
        "NUM_IN_JOB_RESTARTS=7",
        "CALC_FT_TIMEOUTS=true",
        "PREEMPT_TIME=90",
        "EXIT_SIGNAL_HANDLER=true",
        "RANK_HEARTBEAT_TIMEOUT=300",
    ):
        assert f"export PERDURE_{variable}\n" in batch
    assert "--wait=60 --kill-on-bad-exit=1 --no-kill --wait=0 --kill-on-bad-exit=0 bash " in last_srun(batch)
    assert batch.count("srun() {") == 1
    subprocess.run(["bash", "-n"], input=batch, text=True, check=True)


def test_the_order_of_the_plugins_changes_nothing(reported: dict[str, list[str]]) -> None:
    one, other = (sorted(re.sub(r"it_\d+", "it", reported[name][0]).splitlines()) for name in ("script", "reversed"))
    assert one == other
    assert sorted(reported["script"][1].split()) == sorted(reported["reversed"][1].split())


def test_a_script_without_bridge_is_started_as_it_is(reported: dict[str, list[str]]) -> None:
    assert reported["other"][1].endswith("exec perdure run --nproc 8 -- python other.py --lr 3")
    assert reported["converted"] == ["--lr 3 ft.calc=True"]


def test_a_script_that_cannot_be_read_counts_as_bridges_only_if_it_is_declared(reported: dict[str, list[str]]) -> None:
    arguments, warning = reported["unread"]
    assert arguments == "--lr 3"
    assert "pass bridge=True" in warning
    assert reported["declared"] == ["/opt/absent.py --lr 3"]


def test_a_script_that_the_adapter_cannot_start_gets_the_overrides_as_arguments(reported):
    arguments, _warning = reported["shell"]
    assert arguments == "ft.enable_ft_package=true ft.calc_ft_timeouts=true"


def test_the_overrides_follow_the_plugins_options(reported: dict[str, list[str]]) -> None:
    assert overrides_in(reported["switches"][0]) == [
        "ft.calc_ft_timeouts=false",
        "ft.enable_ft_package=true",
        "train.exit_signal_handler=true",
        "train.exit_signal_handler_for_dataloader=false",
    ]
    for name in ("no_handler", "other", "container"):
        assert PLUGIN_OVERRIDES not in reported[name][0]


def test_a_replaced_template_and_another_number_of_ranks_get_one_warning(reported: dict[str, list[str]]) -> None:
    assert reported["template"] == [Mentions("SlurmTemplate", "setup_lines")]
    assert reported["fewer"] == [Mentions("from 8 to 1", "gpus_per_task")]
    assert reported["more"] == [Mentions("from 1 to 8", "ntasks_per_node")]
    assert reported["unchanged"] == []


def test_the_manuals_job_has_replication_and_a_spare_node(reported: dict[str, list[str]]) -> None:
    batch, started = reported["manual"]
    assert "perdure run --nproc 8 " in started
    assert "#SBATCH --nodes=17" in batch.splitlines()
    for variable in ("REPLICATION=1", "ACTIVE_WORLD_SIZE=128"):
        assert f"export PERDURE_{variable}\n" in batch


def test_a_container_has_the_run_directory_where_the_batch_script_has_it(reported: dict[str, list[str]]) -> None:
    batch, started = reported["container"]
    (run_dir,) = re.findall(r"^export PERDURE_RUN_DIR=(.*)/perdure-runs/\$SLURM_JOB_ID$", batch, re.MULTILINE)
    assert f"{run_dir}:{run_dir}" in last_srun(batch)
    assert "--mpi=pmix --no-kill --wait=0 --kill-on-bad-exit=0" in last_srun(batch)
    assert started.endswith("perdure.megatron t.py --lr 3 ft.calc=True"), (
        "what the converter returns are further arguments"
    )


def test_an_inline_script_is_run_by_each_rank(reported: dict[str, list[str]]) -> None:
    assert reported["inline"][1].endswith(
        """exec perdure run --nproc 8 -- bash -c 'echo '"'"'a b'"'"' && python t.py'"""
    )


def test_a_plugin_that_is_switched_off_leaves_the_job_as_it_is(reported: dict[str, list[str]]) -> None:
    assert "perdure" not in "".join(reported["off"])


def test_unsupported_jobs_are_refused_with_a_fix(reported: dict[str, list[str]]) -> None:
    assert reported["refused"][0].startswith("LocalExecutor is not a SlurmExecutor")
    assert "add each task as a separate job" in reported["refused"][1]
