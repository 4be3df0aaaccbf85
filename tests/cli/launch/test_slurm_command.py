"""`perdure slurm`: options are written into the script, and errors are reported before anything is printed."""

import argparse
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from perdure.cli.configuration import load
from perdure.cli.main import main
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.settings import Settings

from ...mentions import Mentions

BASH, ENV = shutil.which("bash"), shutil.which("env")


@pytest.fixture(autouse=True)
def _without_slurm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.chdir(tmp_path)


def test_reserves_are_extra_nodes(capsys: pytest.CaptureFixture[str]) -> None:
    line = "slurm --nodes 4 --nproc 8 --reserves 1 --hard-timeout 100 --sbatch time=9:00 -- python t.py --lr 3"
    assert main(line.split()) == ExitCode.COMPLETED
    script, said = capsys.readouterr()
    lines = ("#SBATCH --nodes=5", "#SBATCH --time=9:00", "export PERDURE_ACTIVE_WORLD_SIZE=32")
    assert {*lines, "export PERDURE_HARD_TIMEOUT=100s"} <= set(script.splitlines())
    assert "set -- python t.py --lr 3\n" in script
    assert said == Mentions("not checked", "scontrol", "No such file")


def test_container_options_of_sbatch_go_to_srun(capsys):
    def output(flag):
        options = (f"{flag}={each}" for each in ("container-image=i", "container-mounts=/", "no-container-mount-home"))
        assert main(["slurm", *options, "--sbatch=time=9", "--", "true"]) == ExitCode.COMPLETED
        return capsys.readouterr()

    script, notes = output("--sbatch")
    assert script == output("--srun").out
    assert "--no-container-mount-home to srun" in notes


def settings_of_job(script, folder, **environ):
    """Run the part of `script` before the command in `folder`. Return the settings that result, and its stderr."""
    head = script.partition("[ $# -gt 0 ]")[0]
    environ["SLURM_JOB_ID"] = "7"
    done = subprocess.run(
        [BASH, "-c", f"{head}{ENV} -0"], cwd=folder, env=environ, capture_output=True, text=True, check=True
    )
    exported = dict(entry.split("=", 1) for entry in done.stdout.split("\0")[:-1])
    assert not {"PET_NNODES", "PERDURE_AGENTS"} & exported.keys()
    return load(argparse.Namespace(), exported, folder).settings, done.stderr


def test_the_job_has_exactly_the_validated_settings(tmp_path, monkeypatch, capsys):
    (tmp_path / "perdure.toml").write_text('  save = "it\'s $$5/$WHO"\n\tsave_interval = 1000\nsafety_factor = 2.5\n')
    monkeypatch.setenv("WHO", "a $b")
    monkeypatch.setenv("PERDURE_EXIT_TIMEOUT", "1234567.5")
    assert main(["slurm", "--nodes=2", "--calc-ft-timeouts", "--", "true"]) == ExitCode.COMPLETED
    script = capsys.readouterr().out
    save = f"{os.path.realpath(tmp_path)}/it's $5/a $b"
    given = {"save_interval": 1000, "safety_factor": 2.5, "exit_timeout": 1234567.5, "calc_ft_timeouts": True}
    expected = Settings(save=save, **given)
    assert settings_of_job(script, tmp_path, PERDURE_EXIT_TIMEOUT="1234567.5", RANKS_PER_TASK="1") == (expected, "")

    (other := tmp_path / "other").mkdir()
    (other / "perdure.toml").write_text("soft_timeout = 5\n")
    later = {"PERDURE_SAVE": "/x", "PERDURE_STOP_IF_DETECTED": "1", "PERDURE_CONFIG": "perdure.toml"}
    later |= {"PET_NNODES": "1", "PERDURE_AGENTS": "1", "RANKS_PER_TASK": "8"}
    settings, said = settings_of_job(script, other, WHO="c", **later)
    assert settings == expected
    assert [name for name in later if f"ignoring {name}," not in said] == []


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("--nodes 2 --nproc 4", Settings()),
        ("--nodes 2 --sbatch ntasks-per-node=3 --reserves 1", Settings(active_world_size=6)),
        ("--nodes 2 --nproc 4 --min-world-size 1", Settings(min_world_size=1)),
        ("--nodes 2 --nproc 4 --reserves 1", Settings(active_world_size=8)),
        ("--nodes 2 --nproc 4 --active-world-size 4", Settings(active_world_size=4)),
    ],
)
def test_the_script_adds_only_the_world_size(line, expected, tmp_path, capsys):
    assert main(["slurm", *line.split(), "--", "true"]) == ExitCode.COMPLETED
    script, said = capsys.readouterr()
    assert settings_of_job(script, tmp_path)[0] == expected
    assert "saves no checkpoints" in said


def test_a_script_that_only_the_nodes_have_may_be_megatrons(capsys):
    assert main(["slurm", "/opt/image/pretrain.py"]) == ExitCode.COMPLETED
    assert "saves no checkpoints" not in capsys.readouterr().err


@pytest.mark.parametrize(("framework", "is_said"), [("megatron", False), ("huggingface", False), ("loop", True)])
def test_a_frameworks_script_may_save_without_an_option(framework, is_said, capsys):
    assert main(["slurm", "--framework", framework, "train.py"]) == ExitCode.COMPLETED
    assert ("saves no checkpoints" in capsys.readouterr().err) == is_said


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("--nodes 3 --world-size-multiple-of 2 -- python t.py", "write --active-world-size=2"),
        ("--nproc 8", "end the line with `-- python train.py ...`"),
        ("--reserves 1 --active-world-size 8 -- python t.py", "leave out one of the two"),
        ("--nodes 2 --active-world-size 8 -- python t.py", "lower active_world_size to 2 or less"),
        ("--soft-timeout 99 --hard-timeout 90 -- python t.py", "soft_timeout < hard_timeout"),
        ("--sbatch array=1-2 --save c -- t", "/c/%a; if the elements continue one training"),
        ("--sbatch array=1,2%11 --save c/%A -- t", "would resume each other's checkpoints"),
        ("--sbatch array=1-2 --save c/$${SLURM_ARRAY_TASK_ID} -- t", "would resume each other's checkpoints"),
        ("--sbatch array=1-2 --job x -- t", "needs its own run directory"),
        ("--srun ntasks=3 -- t", "set its size with --nodes"),
        ("--srun kill-on-bad-exit=1 -- t", "must not end the other tasks"),
        ("--sbatch nodes=3 -- python t.py", "write --nodes N instead"),
        ("--sbatch signal=USR1@9 -- python t.py", "write --preempt-time TIME instead"),
    ],
)
def test_a_job_that_cannot_start_gets_no_script(line: str, said: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["slurm", *line.split()]) == ExitCode.USAGE
    script, error = capsys.readouterr()
    assert script == ""
    assert said in error


@pytest.mark.parametrize("line", ["--nodes 0 -- t", "--nproc x -- t", "--sbatch -p -- t", "--sbatch 8:00:00 -- t"])
def test_malformed_options_are_rejected(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["slurm", *line.split()])
    assert caught.value.code == ExitCode.USAGE
    assert capsys.readouterr().err.startswith("usage: perdure slurm [options] -- COMMAND\n")


@pytest.mark.parametrize(
    ("line", "directory"),
    [
        ("--sbatch array=1-2 --save c/%A_%a", "c/80_2"),
        ("--sbatch array=1-2 --save c$$/$SLURM_ARRAY_TASK_ID", "c$/2"),
        ("--save c/${SLURM_JOB_ID}x/%a", "c/7x/%a"),
        ("--sbatch array=1-9%1 --job llama --save c", "c"),
        ("--sbatch array=1-9%1 --save c", "c"),
    ],
)
def test_a_directory_may_depend_on_the_slurm_job(line, directory, tmp_path, capsys):
    assert main(["slurm", *line.split(), "--", "true"]) == ExitCode.COMPLETED
    settings, _ = settings_of_job(capsys.readouterr().out, tmp_path, SLURM_ARRAY_JOB_ID="80", SLURM_ARRAY_TASK_ID="2")
    assert settings.save == f"{tmp_path}/{directory}"


def test_a_container_must_see_the_directories(tmp_path, capsys):
    options = "--srun=container-image=nvcr.io#a b", f"--srun=container-mounts=/a:/b,{tmp_path}:{tmp_path}"
    assert main(["slurm", *options, "--save=/absent/c/$SLURM_JOB_ID", "--", "true"]) == ExitCode.COMPLETED
    script, said = capsys.readouterr()
    subprocess.run([BASH, "-n"], input=script, text=True, check=True)
    assert " '--container-image=nvcr.io#a b' --container-mounts=/a:/b," in script
    assert said.count("unless the container has") == said.count("unless the container has /absent/c:") == 1
    assert " --require-dir /absent/c " in script
    assert main(["run", "--require-dir", "/absent/c", "--", "true"]) == ExitCode.USAGE
    assert "mount it at the same path" in capsys.readouterr().err


def test_a_prefix_stands_before_perdure_run_as_text(tmp_path, capsys):
    text = 'perdure run --nproc "$ranks_per_task" {x} \\1 `id`; *'
    options = (
        f"--prefix=apptainer exec \\\n --env 'A={text}' $HOME/a\\ b.sif",
        "--srun=mpi=none",
        "--framework=megatron",
    )
    assert main(["slurm", *options, "train.py"]) == ExitCode.COMPLETED
    script = capsys.readouterr().out
    (line,) = re.findall(r"^srun .*\\\n.* -- .*&$", script, re.MULTILINE)
    shell = f"srun() {{ printf '%s\\n' \"$@\"; }}\n{line}"
    words = subprocess.check_output([BASH, "-c", shell], text=True).splitlines()
    expected = ["apptainer", "exec", "--env", f"A={text}", "$HOME/a b.sif", "perdure", "run", "--framework", "megatron"]
    assert words[0] == "--mpi=none"
    assert words[words.index("--wait=0") + 1 : words.index("--nproc")] == expected


def test_with_a_prefix_the_host_runs_no_perdure(capsys):
    assert main(["slurm", "--prefix", "uv run", "train.py", "--prefix", "llama"]) == ExitCode.COMPLETED
    script = capsys.readouterr().out
    assert re.findall(r"^[^#\n]*\bperdure (?:run|controller|requeue)", script, re.MULTILINE) == [
        "    uv run perdure run"
    ]
    assert "set -- train.py --prefix llama\n" in script


@pytest.mark.parametrize(("prefix", "fix"), [("shifter 'a", "quote"), ("X=1 shifter", "env NAME"), ("-l uv", "--srun")])
def test_a_malformed_prefix_is_named(prefix, fix, capsys):
    with pytest.raises(SystemExit) as caught:
        main(["slurm", f"--prefix={prefix}", "train.py"])
    assert caught.value.code == ExitCode.USAGE
    assert " ".join(capsys.readouterr().err.split()) == Mentions("--prefix", prefix, fix)


def test_an_accent_reaches_the_script_in_an_ascii_locale(tmp_path):
    (tmp_path / "perdure.toml").write_text('notify_command = "echo terminé"', encoding="utf-8")
    environ = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0", "PATH": str(tmp_path)}
    command = [Path(sys.executable).with_name("perdure"), "slurm", "--", "echo", "début".encode()]
    done = subprocess.run(command, env=environ, capture_output=True, timeout=300)
    assert done.returncode == 0, done.stderr
    assert "terminé".encode() in done.stdout
    assert "début".encode() in done.stdout


@pytest.mark.parametrize(("reserves", "segment", "warns"), [(1, "16", True), (2, "17", False), (1, "0", False)])
def test_a_segment_must_divide_all_nodes(capsys, reserves, segment, warns):
    assert main(f"slurm --nodes 32 --reserves {reserves} --sbatch segment={segment} -- true".split()) == 0
    assert ("does not divide the job's 33 nodes" in capsys.readouterr().err) == warns


def test_the_manuals_line_for_two_racks_has_a_whole_segment_and_a_spare_in_each(capsys):
    manual = (Path(__file__).parents[3] / "docs/clusters.md").read_text()
    line = manual.partition("## NVL72 racks")[2].split("```")[1].partition("|")[0]
    Path("pretrain.py").write_text("import megatron.bridge.training\n")
    assert main(line.replace("\\", "").split()[1:]) == 0
    script, notes = capsys.readouterr()
    lines = "#SBATCH --nodes=34", "#SBATCH --segment=17", "export PERDURE_SEGMENT_SIZE=64"
    assert {*lines, "export PERDURE_ACTIVE_WORLD_SIZE=128"} <= set(script.splitlines())
    assert "segment" not in notes
