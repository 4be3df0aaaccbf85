"""A requeue excludes a bad node only if the job can still be scheduled. Slurm's commands are stand-ins."""

import os
import subprocess

import pytest

from perdure.launchers.batch_script import requeue_command

COMMANDS = {
    "squeue": '[ -z "$SQUEUE_PARTITION$SLURM_TIME_FORMAT" ] || exit; name=FIELD_${3: -1}; echo "${!name:-(null)}"',
    "sinfo": 'tr , "\\n" <<<"$NODES" | sed "s/^/node /"',
    "scontrol": 'if [ "$1" = show ]; then tr , "\\n" <<<"$3"; else echo "$*"; fi',
}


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
    for name, text in COMMANDS.items():
        (tmp_path / name).write_text(f"#!/bin/bash\n{text}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "bad").write_text(bad.replace(" ", "\n"))
    environ = {"PATH": f"{tmp_path}:{os.defpath}", "NODES": f"a alloc gpu,b alloc gpu,{others}", **fields}
    environ |= {"SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "2", "SLURM_JOB_NODELIST": "a,b"}
    environ |= {"SQUEUE_PARTITION": "another", "SLURM_TIME_FORMAT": "relative"}
    output = subprocess.check_output(requeue_command([tmp_path / "none", tmp_path / "bad"]), env=environ, text=True)
    assert output == "requeue 7_2\n" + (excluded and f"update JobId=7_2 ExcNodeList={excluded}\n")
