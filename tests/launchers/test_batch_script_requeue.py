"""When a job is requeued, and which bad nodes it then avoids. Slurm's commands are stand-ins."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from perdure.launchers.batch_script import requeue_command

COMMANDS = {
    "squeue": '[ -z "$SQUEUE_PARTITION$SLURM_TIME_FORMAT" ] || exit; name=FIELD_${3: -1}; echo "${!name:-(null)}"',
    "sinfo": 'tr , "\\n" <<<"$NODES" | sed "s/^/node /"',
    "scontrol": 'if [ "$1" = show ]; then tr , "\\n" <<<"$3"; else echo "$*"; fi',
}


def install(commands, folder):
    for name, text in commands.items():
        (folder / name).write_text(f"#!/bin/bash\n{text}\n")
        (folder / name).chmod(0o755)


@pytest.mark.parametrize(
    ("bad", "others", "fields", "excluded"),
    [
        ("b", "c idle gpu", {}, "b"),
        ("b b", "c alloc gpu,d mix gpu,e idle~ gpu", {"FIELD_x": "c"}, "c,b"),
        ("a b", "c idle gpu", {}, "a"),
        ("a b", "c idle gpu,d idle gpu", {}, "a,b"),
        ("b", "c drain gpu,d idle* gpu,e idle cpu,f resv gpu", {}, ""),
        ("b", "c resv gpu", {"FIELD_v": "ours"}, "b"),
        ("b", "c idle gpu", {"FIELD_x": "c"}, ""),
        ("b", "c idle gpu", {"FIELD_n": "b"}, ""),
        ("unknown", "c idle gpu", {}, ""),
        ("", "c idle gpu", {}, ""),
    ],
)
def test_bad_nodes_are_excluded_while_substitutes_remain(bad, others, fields, excluded, tmp_path):
    install(COMMANDS, tmp_path)
    (tmp_path / "bad").write_text(bad.replace(" ", "\n"))
    environ = {"PATH": f"{tmp_path}:{os.defpath}", "NODES": f"a alloc gpu,b alloc gpu,{others}", **fields}
    environ |= {"SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "2", "SLURM_JOB_NODELIST": "a,b"}
    environ |= {"SQUEUE_PARTITION": "another", "SLURM_TIME_FORMAT": "relative"}
    output = subprocess.check_output(requeue_command([tmp_path / "none", tmp_path / "bad"]), env=environ, text=True)
    assert output == "requeue 7_2\n" + (excluded and f"update JobId=7_2 ExcNodeList={excluded}\n")


PREEMPTED = "2027-01-01T00:00:00"


def run_in_job(command, folder, preempt_time, state="RUNNING"):
    squeue = f"[[ $* == *--states=* && $* != *--states={state}* ]] || echo {preempt_time}"
    install(COMMANDS | {"squeue": squeue, "srun": "exit 143"}, folder)
    environ = {"PATH": f"{folder}:{Path(sys.executable).parent}:{os.defpath}", "SLURM_JOB_ID": "7"}
    done = subprocess.run(command, env=environ, cwd=folder, stdout=subprocess.PIPE, text=True, check=False)
    return done.returncode, done.stdout


@pytest.mark.parametrize(
    ("code", "preempt_time", "state", "calls"),
    [
        (75, "N/A", "RUNNING", "requeue 7\n"),
        (143, PREEMPTED, "RUNNING", "requeue 7\n"),
        (143, PREEMPTED, "COMPLETING", ""),
        (143, "N/A", "RUNNING", ""),
        (0, PREEMPTED, "RUNNING", ""),
        (93, PREEMPTED, "RUNNING", ""),
    ],
)
def test_the_exit_code_decides_and_is_kept(code, preempt_time, state, calls, tmp_path):
    assert run_in_job(requeue_command([tmp_path / "none"], code), tmp_path, preempt_time, state) == (code, calls)


def test_the_manuals_line_requeues_a_preempted_job(tmp_path):
    manual = (Path(__file__).parents[2] / "docs/slurm.md").read_text()
    line = "srun " + re.search(r"line ends with `(.*?)`", manual)[1]
    assert run_in_job(["bash", "-ec", line], tmp_path, PREEMPTED) == (143, "requeue 7\n")


def test_scontrol_may_be_a_function_that_the_script_exports(tmp_path):
    without_slurm = tmp_path / "bin"
    without_slurm.mkdir()
    for program in ("bash", "cat", "paste"):
        (without_slurm / program).symlink_to(shutil.which(program))
    functions = 'scontrol() { echo "$*"; }; squeue() { :; }; export -f scontrol squeue'
    script = f"{functions}; PATH={without_slurm} {sys.executable} -m perdure requeue --exit-code 75"
    assert run_in_job(["bash", "-c", script], tmp_path, "N/A") == (75, "requeue 7\n")


IN_GRACE = {
    "squeue": """
        case $* in
            *--Format=PreemptTime) echo "$PREEMPT_TIME" ;;
            *--Format=Requeue:*) printf '%s\\n' $COMPONENTS ;;
            *) echo "(null)" ;;
        esac""",
    "scontrol": """
        case $* in
            *"show $REFUSED"*) exit 1 ;;
            "show config") printf '%-23s = %s\\n' MaxBatchRequeue 5 PreemptMode "$CLUSTER" \\
                PreemptType "preempt/$TYPE" PreemptExemptTime 00:00:00 SLURM_VERSION "$VERSION" ;;
            "show hostnames"*) tr , '\\n' <<<"$3" ;;
            *"show partition gr") printf 'PartitionName=gr\\n   OverTimeLimit=NONE PreemptMode=%s\\n' "$PARTITION" ;;
            *"show assoc_mgr flags=qos qos=low") printf 'QOS=low(2)\\n    PreemptMode=%s\\n    Priority=0\\n' "$QOS" ;;
            *) echo "$*" ;;
        esac""",
}
"""These print the lines of Slurm 24.11.5, for a job in its grace time."""
SITE = {
    "PREEMPT_TIME": PREEMPTED,
    "COMPONENTS": "1|1|gr|low|",
    "VERSION": "24.11.5",
    "TYPE": "partition_prio",
    "CLUSTER": "CANCEL",
    "PARTITION": "REQUEUE",
    "QOS": "CANCEL",
    "REFUSED": "nothing",
    "NODES": "a alloc gpu,b idle gpu",
}
LEFT_TO_SLURM = ""
REQUEUED = "requeue 7\n"


def calls_in_grace(folder, site, code=143, killed=None):
    install(COMMANDS | IN_GRACE, folder)
    environ = {"PATH": f"{folder}:{os.defpath}", "SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "a"} | SITE | site
    done = subprocess.run(requeue_command([folder / "bad"], code, killed), env=environ, capture_output=True, text=True)
    assert done.returncode == (code or 0)
    assert ("Slurm requeues it" in done.stderr) == (done.stdout == LEFT_TO_SLURM)
    return done.stdout


@pytest.mark.parametrize("code", [75, 143])
@pytest.mark.parametrize(
    ("site", "calls"),
    [
        ({}, LEFT_TO_SLURM),
        ({"VERSION": "23.11.11"}, REQUEUED),
        ({"VERSION": "24.05.0"}, LEFT_TO_SLURM),
        ({"VERSION": "25.11.7"}, LEFT_TO_SLURM),
        ({"VERSION": "26.05.3"}, LEFT_TO_SLURM),
        ({"VERSION": "26.05.5"}, REQUEUED),
        ({"VERSION": "26.05.10"}, REQUEUED),
        ({"PARTITION": "GANG,REQUEUE"}, LEFT_TO_SLURM),
        ({"PARTITION": "WITHIN,REQUEUE"}, REQUEUED),
        ({"PARTITION": "GANG,SUSPEND"}, REQUEUED),
        ({"PARTITION": "CANCEL", "CLUSTER": "REQUEUE", "QOS": "REQUEUE"}, REQUEUED),
        ({"TYPE": "qos", "CLUSTER": "REQUEUE"}, REQUEUED),
        ({"TYPE": "qos", "QOS": "WITHIN,REQUEUE", "PARTITION": "CANCEL"}, LEFT_TO_SLURM),
        ({"TYPE": "qos", "QOS": "WITHIN", "CLUSTER": "REQUEUE"}, REQUEUED),
        ({"TYPE": "qos", "QOS": "OFF", "CLUSTER": "REQUEUE"}, LEFT_TO_SLURM),
        ({"TYPE": "qos", "QOS": "OFF"}, REQUEUED),
        ({"TYPE": "qos", "QOS": "REQUEUE", "CLUSTER": "REQUEUE", "REFUSED": "assoc_mgr"}, REQUEUED),
        ({"REFUSED": "partition"}, REQUEUED),
        ({"REFUSED": "config"}, REQUEUED),
        ({"COMPONENTS": ""}, REQUEUED),
        ({"COMPONENTS": "0|1|gr|low|"}, REQUEUED),
        ({"COMPONENTS": "1|4|gr|low|"}, LEFT_TO_SLURM),
        ({"COMPONENTS": "1|5|gr|low|"}, REQUEUED),  # Slurm would hold it
        ({"COMPONENTS": "1|1|gr|low| 1|1|gr|low|"}, LEFT_TO_SLURM),
        ({"COMPONENTS": "1|1|gr|low| 1|1|lo|low|"}, REQUEUED),
    ],
)
def test_a_preempted_job_is_left_to_slurm_only_if_slurm_is_sure_to_requeue_it(site, calls, code, tmp_path):
    assert calls_in_grace(tmp_path, site, code) == calls


def test_slurm_is_not_left_a_job_without_a_preemption_or_a_call_without_an_exit_code(tmp_path):
    assert calls_in_grace(tmp_path, {"PREEMPT_TIME": "N/A"}, code=75) == REQUEUED
    assert calls_in_grace(tmp_path, {}, code=None) == REQUEUED


def test_a_step_that_is_killed_in_the_grace_time_is_left_to_slurm(tmp_path):
    (tmp_path / "step").mkdir()
    (tmp_path / "step" / "begun").write_text("7-0\n")
    assert calls_in_grace(tmp_path, {}, code=137, killed=tmp_path) == LEFT_TO_SLURM


def test_a_preempted_job_requeues_itself_if_it_can_exclude_a_bad_node(tmp_path):
    (tmp_path / "bad").write_text("a\n")
    assert calls_in_grace(tmp_path, {}) == f"{REQUEUED}update JobId=7 ExcNodeList=a\n"
    assert calls_in_grace(tmp_path, {"NODES": "a alloc gpu"}) == LEFT_TO_SLURM


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.netns
def test_preemption_by_qos_on_a_cluster_with_accounting(tmp_path):
    """Runs `tests/slurm/by_qos.py` on a real cluster of its own, without stand-ins."""
    slurm = Path(__file__).parents[1] / "slurm"
    tests = [sys.executable, "-m", "pytest", slurm / "by_qos.py", "--suite=release", f"--basetemp={tmp_path}/jobs"]
    environ = os.environ | {"TMPDIR": "/tmp"}  # munged refuses a socket below a private directory
    subprocess.run([slurm / "cluster" / "with-accounting.sh", *tests], env=environ, check=True, timeout=800)


AWAY = "slurm_load_jobs error: Unable to contact slurm controller (connect failure)"
TIMED_OUT = "Socket timed out on send/recv operation for job 7"
REFUSED = "Requested operation is presently disabled for job 7"
RUNNING = "RUNNING|0|None|"


def requeues_with(folder, code, *, squeue=(RUNNING,), scontrol=("",), killed=None):
    """Return the calls of scontrol. Each command gives its answers in turn, and then repeats the last one."""
    for name, answers in {"squeue": squeue, "scontrol": scontrol}.items():
        (folder / f"{name}.answers").write_text("".join(f"{answer}\n" for answer in answers))
    take = 'answer=$(head -n 1 "$0.answers"); sed -i \'1{$!d}\' "$0.answers"'
    fail = '[[ $answer != *" "* ]] || { echo "$answer" >&2; exit 1; }'
    select = '[[ $* == *--states=RUNNING* && $answer != RUNNING* ]] || echo "$answer"'
    commands = {"squeue": f"{take}; {fail}; {select}", "scontrol": f'echo "$*"; {take}; {fail}', "sleep": ""}
    install(commands, folder)
    environ = {"PATH": f"{folder}:{os.defpath}", "SLURM_JOB_ID": "7"}
    done = subprocess.run(requeue_command([folder / "none"], code, killed), env=environ, capture_output=True, text=True)
    assert done.returncode == code
    return done.stdout.count("requeue 7\n")


@pytest.mark.parametrize(
    ("squeue", "scontrol", "requests"),
    [
        ([AWAY, AWAY, RUNNING], [AWAY, TIMED_OUT, ""], 3),
        ([RUNNING], [TIMED_OUT, REFUSED, ""], 2),
        ([RUNNING], [AWAY], 120),
        ([RUNNING, "COMPLETING|1|BeginTime|"], [TIMED_OUT], 1),  # the request had arrived
        ([RUNNING, AWAY, "COMPLETING|0|None|"], [AWAY, ""], 1),  # cancelled meanwhile
        (["COMPLETING|0|None|"], [""], 0),
        (["COMPLETING|0|TimeLimit|"], [""], 1),
    ],
)
def test_a_requeue_is_repeated_until_it_is_accepted_refused_or_cancelled(squeue, scontrol, requests, tmp_path):
    not_preempted = RUNNING  # the answer to the first query
    assert requeues_with(tmp_path, 75, squeue=[not_preempted, *squeue], scontrol=scontrol) == requests


@pytest.mark.parametrize(
    ("code", "begun", "squeue", "requests"),
    [
        (137, "7-0", [RUNNING], 1),
        (1, "7-0", [AWAY, RUNNING], 1),
        (137, "7-0", ["COMPLETING|0|None|"], 0),
        (137, "6-0", [RUNNING], 0),
        (137, "7-1", [RUNNING], 0),
        (137, "7-0 without-requeue", [RUNNING], 0),
        (137, None, [RUNNING], 0),
        (94, "7-0", [RUNNING], 0),
    ],
)
def test_a_killed_step_is_requeued_only_if_this_run_has_trained_and_still_runs(code, begun, squeue, requests, tmp_path):
    step = tmp_path / "a run's directory" / "step"
    step.mkdir(parents=True)
    if begun:
        (step / "begun").write_text(f"{begun}\n")
    assert requeues_with(tmp_path, code, squeue=squeue, killed=step.parent) == requests
    assert (step / "killed").exists() == bool(requests)


def test_the_readmes_script_requeues_although_the_time_limit_comes_while_srun_runs(tmp_path):
    readme = (Path(__file__).parents[2] / "README.md").read_text()
    script = re.search(r"```sh\n(#!/bin/bash\n.*?)```", readme, re.DOTALL)[1]
    slow_srun = "srun() { kill -TERM $$; return 75; }"
    assert run_in_job(["bash", "-c", f"{slow_srun}\n{script}"], tmp_path, "N/A") == (75, "requeue 7\n")
