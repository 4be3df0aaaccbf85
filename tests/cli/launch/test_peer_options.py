"""Every option of torchrun and ft_launcher works, or is ignored with one line, in every spelling.

The options come from the installed parsers, so a new version with a new option fails here. `tests/faults/
test_like_torchrun.py` compares the behaviour of the options that reach the ranks.
"""

import json
import os
import shlex
import signal
import subprocess
import warnings
from pathlib import Path

import pytest

from perdure.cli import configuration
from perdure.cli.launch import run_command, torchrun_options
from perdure.cli.options import Parser
from perdure.protocol.config.knobs import OFF
from perdure.protocol.config.rules import ConfigurationError

from ...gpu.machines import CudaPopen
from ...integrations.extra_packages import python_path
from . import describe_launcher

FT_LAUNCHER = "nvidia_resiliency_ext.fault_tolerance.launcher"
PARSER = Parser(allow_abbrev=False)
run_command.add_arguments(PARSER)


class Line:
    """What perdure makes of a command line."""

    def __init__(self, line, **environ):
        self.args = PARSER.parse_args(shlex.split(line))
        self.notes = torchrun_options.apply(self.args, environ) + torchrun_options.apply_settings(self.args, environ)
        self.settings = configuration.load(self.args, environ, Path.cwd()).settings
        self.command = torchrun_options.command_of(self.args, environ)
        self.sections = dict(self.settings.section_timeouts)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "t.py").touch()
    (tmp_path / "ft.yaml").write_text("fault_tolerance:\n  rank_heartbeat_timeout: 7\n")
    return tmp_path


WORKS = {
    "ft-safety-factor": ("2.5", lambda found: found.settings.safety_factor == 2.5),
    "nnodes": ("2:3", lambda it: (torchrun_options.min_agents(it.args), it.args.agents) == (2, 3)),
    "nproc-per-node": ("3", lambda it: it.args.nproc == 3),
    "rdzv-backend": ("c10d", lambda it: not it.args.endpoint),
    "rdzv-endpoint": ("node7:29400", lambda it: it.args.endpoint.startswith("node7")),
    "master-addr": ("node7", lambda it: it.args.endpoint.startswith("node7")),
    "node-rank": ("0", lambda it: torchrun_options.leads(it.args)),
    "rdzv-id": ("j7", lambda it: it.args.job == "j7"),
    "rdzv-conf": ("timeout=9,join_timeout=70", lambda it: it.settings.forming_timeout == 70),
    "local-addr": ("127.0.0.2", lambda it: torchrun_options.local_address(it.args) == "127.0.0.2"),
    "standalone": (None, lambda it: it.args.agents == 1),
    "max-restarts": ("7", lambda it: it.settings.num_in_job_restarts == 7),
    "role": ("trainer", lambda it: it.args.role == "trainer"),
    "module": (None, lambda it: it.command[-2:] == ["-m", "t.py"]),
    "no-python": (None, lambda it: it.command == ["t.py"]),
    "run-path": (None, lambda it: it.command[1:] == ["-u", "t.py"]),
    "log-dir": ("logs", lambda it: it.args.logs.directory == str(Path.cwd() / "logs")),
    "redirects": ("0:1,1:3", lambda it: it.args.logs.redirects == {0: 1, 1: 3}),
    "tee": ("1:2", lambda it: it.args.logs.tee == {1: 2}),
    "local-ranks-filter": ("0,2", lambda it: it.args.logs.shown == {0, 2}),
    "duplicate-stdout-filters": ("a,b,,c", lambda it: it.args.logs.filters["stdout"] == ("a", "b,c")),
    "duplicate-stderr-filters": ("a", lambda it: it.args.logs.filters["stderr"] == ("a",)),
    "log-line-prefix-template": ("${rank}:", lambda it: it.args.logs.prefix == "${rank}:"),
    "signals-to-handle": ("SIGUSR1", lambda it: it.args.signals_to_handle == (signal.SIGUSR1,)),
    "shutdown-timeout": ("90", lambda it: it.settings.lead_s == pytest.approx(90)),
    "virtual-local-rank": (None, lambda it: it.args.virtual_local_rank),
    "numa-binding": ("node", lambda it: it.args.numa_binding == "node"),
    "ft-node-health-check-endpoint": ("/hc.sock", lambda it: "/hc.sock" in it.settings.node_health_command),
    "term-timeout": ("1800", lambda it: it.settings.lead_s == pytest.approx(1800)),
    "workers-stop-timeout": ("180", lambda it: it.settings.termination_grace_time == 180),
    "ft-cfg-path": ("ft.yaml", lambda it: it.settings.rank_heartbeat_timeout == 7),
    "ft-rank-heartbeat-timeout": ("7.5", lambda it: it.settings.rank_heartbeat_timeout == 7.5),
    "ft-initial-rank-heartbeat-timeout": ("None", lambda it: it.settings.initial_rank_heartbeat_timeout == OFF),
    "ft-rank-out-of-section-timeout": ("7", lambda it: it.settings.rank_out_of_section_timeout == 7),
    "ft-rank-section-timeouts": ("a:7,step:", lambda it: (it.sections["a"], it.sections["step"]) == (7, OFF)),
    "ft-max-no-progress-cycles": ("4", lambda it: it.settings.num_in_job_restarts == 3),
    "ft-no-restart-exit-code": ("64", lambda it: it.args.ft_no_restart_exit_code == 64),
    "ft-segment": ("4", lambda it: it.settings.world_size_multiple_of == it.settings.segment_size == 4),
    "ft-segment-health-check-dir": ("/health", lambda it: "/health/" in it.settings.node_health_command),
    "ft-per-cycle-applog-prefix": ("/logs/j.log", lambda it: it.settings.monitor_process_logdir == "/logs/j"),
}
"""For each option that has an effect: a value, or None for a switch, and a check of the effect."""

IGNORED = {
    "master-port": "29500",
    "ft-restart-policy": "min-healthy",
    "ft-ignore-missing-cfg": None,
    **dict.fromkeys(
        """
        monitor-interval start-method event-log-handler logs-specs exit-barrier-timeout
        ft-workload-check-interval ft-node-health-check-interval
        ft-rank-termination-signal ft-log-level ft-restart-check-interval ft-enable-nic-monitor
        ft-enable-nic-healthcheck ft-pci-topo-file ft-link-down-path-template ft-link-state-path-template
        ft-enable-dist-storage-healthcheck ft-storage-health-check-path
        ft-skip-section-response ft-rdzv-impl ft-numa-bind-strict ft-gpu-memory-reclaim-timeout
        ft-gpu-memory-tolerance-mb ft-gpu-memory-poll-interval ft-check-remaining-processes ft-install-exception-hook
        ft-min-progress-iterations ft-checkpoint-iteration-file ft-nvrx-logfile ft-enable-log-server ft-log-server-port
        ft-log-aggregator-count ft-log-leaf-max-queue-chunks ft-log-server-log-prefix
        ft-log-server-graceful-shutdown-timeout ft-attribution-endpoint ft-attribution-startup-timeout
        ft-attribution-llm-api-key-file ft-attribution-llm-base-url ft-attribution-llm-model
        ft-attribution-compute-timeout
        ft-attribution-analysis-backend ft-attribution-stop-action ft-attribution-log-level ft-attribution-export-url
        ft-cycle-info-dir ft-cycle-info-job-id ft-use-infra-group-rank
        ft-timeout-dump-enabled ft-timeout-dump-tools ft-timeout-dump-sections ft-timeout-dump-local-root
        ft-timeout-dump-capture-timeout ft-timeout-dump-max-capture-bytes ft-timeout-dump-poll-interval
        ft-timeout-dump-upload-attempts ft-timeout-dump-shutdown-grace ft-timeout-dump-pyspy ft-timeout-dump-gdb
        ft-timeout-dump-gdb-command-file ft-timeout-dump-cuda-gdb ft-timeout-dump-cuda-gdb-command-file
        ft-timeout-dump-cuda-gdb-mode
        """.split(),  # noqa: SIM905
        "1",
    ),
}
"""The options that are ignored, each with a value."""


def check(name, line, **environ):
    found = Line(f"{line} t.py", **environ)
    ignored = [note for note in found.notes if note.startswith("ignoring")]
    if name in WORKS:
        assert WORKS[name][1](found), line
        assert not ignored
    else:
        (note,) = ignored
        assert name.removeprefix("ft-") in note.lower().replace("_", "-")
        assert "\n" not in note
        assert found.settings == Line("t.py").settings


def check_flag(name, flag):
    value = WORKS[name][0] if name in WORKS else IGNORED[name]
    for line in [flag] if value is None else [f"{flag} {value}", f"{flag}={value}"]:
        check(name, line)


@pytest.mark.parametrize(
    ("mark", "task", "own", "passes"),
    [
        (None, 0, "true", True),
        ("", 0, "true", True),
        ("x", 0, "true", False),
        ("x", 1, "true", True),
        ("", 0, "false #", False),
    ],
)
def test_a_segments_health_file_adds_to_the_users_command(folder, mark, task, own, passes):
    if mark is not None:
        (folder / "segment_health_check.7.7").write_text(mark)
    line = Line(f"--ft-segment-health-check-dir {folder} t.py", PERDURE_NODE_HEALTH_COMMAND=own)
    environ = {"SLURM_JOB_ID": "7", "SLURM_PROCID": str(task)}
    assert subprocess.call(line.settings.node_health_command, shell=True, env=environ) == (0 if passes else 1)


@pytest.mark.parametrize("name", [*WORKS, *IGNORED])
def test_each_option_with_dashes_and_with_underscores(name):
    underscores = name.replace("-", "_")
    for flag in {name, underscores, underscores.replace("ft_", "ft-", 1)}:
        check_flag(name, f"--{flag}")


def check_options(options):
    assert len(options) > 20
    for option in options:
        names = {flag.removeprefix("--") for flag in option["flags"]}
        if "print-completion" in names:  # it starts no job
            continue
        names.add(option["dest"].replace("_", "-"))
        (name,) = names & {*WORKS, *IGNORED}
        for flag in option["flags"]:
            check_flag(name, flag)
        value = WORKS[name][0] if name in WORKS else IGNORED[name]
        assert option["nargs"] == (0 if value is None else None)
        variable = {f"PET_{option['dest'].upper()}": value or "1"}
        if option["has_variable"]:
            check(name, "", **variable)
        else:
            assert not Line("t.py", **variable).notes


@pytest.mark.slow
@pytest.mark.parametrize("module", ["torch.distributed.run", FT_LAUNCHER])
def test_each_flag_and_variable_of_an_installed_launcher(module):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        options = describe_launcher.options_of(pytest.importorskip(module))
    check_options(options)


def described_in_cuda_environment(module, **variables):
    command = [CudaPopen.python, "-P", describe_launcher.__file__, module]
    return json.loads(subprocess.check_output(command, env=os.environ | variables, timeout=240))


@pytest.mark.stub
def test_each_flag_variable_and_field_of_the_ft_launcher_that_bridge_installs(gpus, folder):
    with_httpx = python_path("cuda/torchtitan-0.4")
    described = described_in_cuda_environment(FT_LAUNCHER, PYTHONPATH=with_httpx)
    check_options(described["options"])
    fields = {name: 1 if default is None else default for name, default in described["fields"].items()}
    (folder / "ft.yaml").write_text(json.dumps({"fault_tolerance": fields}))
    notes = "\n".join(Line("--ft-cfg-path ft.yaml t.py").notes)
    assert "'timeout_dump'" in notes
    assert "no such setting" not in notes


@pytest.mark.release
@pytest.mark.newest
def test_each_flag_and_variable_of_the_newest_torchrun(gpus):
    check_options(described_in_cuda_environment("torch.distributed.run")["options"])


def test_torchruns_options_can_be_abbreviated_before_the_script():
    found = Line("--nnode=2 --nproc_per 3 --role x --max-r=1 t.py --nnode")
    assert (found.args.agents, found.args.nproc, found.settings.num_in_job_restarts) == (2, 3, 1)
    assert found.command[-1] == "--nnode"


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("--nnodes=1:2 --ft-restart-policy=min-healthy", "restarts all ranks"),
        ("--ft-restart-policy=some", "any-failed or min-healthy"),
        ("--nnodes=2 --rdzv-backend=etcd-v2 --rdzv-endpoint=etcd:2379", "name one of the nodes"),
        ("--no-python -m", "only Python can run a module"),
        ("--log-dir t.py/logs", "is not a directory"),
        ("--log-dir s3://bucket/logs", "s3://bucket/logs"),
        ("--ft-rank-heartbeat-timeout=soon", "--ft-rank_heartbeat_timeout = soon"),
        ("--ft-safety-factor=nan", "must be a number"),
        ("--max-restarts=-1", "--max-restarts = -1"),
        ("--ft-cfg-path=missing.yaml", "No such file"),
    ],
)
def test_what_cannot_work_is_refused_with_the_reason(line, named):
    with pytest.raises(ConfigurationError, match=named):
        Line(f"{line} t.py")


@pytest.mark.parametrize(("plain", "visible"), [(False, "0,1"), (True, "0")])
def test_virtual_local_ranks_need_an_unmodified_script_and_enough_gpus(plain, visible):
    args = Line("--virtual-local-rank --nproc 2 t.py").args
    with pytest.raises(ConfigurationError, match="--virtual-local-rank"):
        torchrun_options.check_virtual_local_rank(args, {"CUDA_VISIBLE_DEVICES": visible}, is_unmodified=plain)


@pytest.mark.parametrize(
    ("line", "environ", "active"),
    [
        ("--ft-cycle-info-dir=cycles", {}, 8),
        ("--ft-no-restart-exit-code=9", {}, 8),
        ("--ft-timeout-dump-enabled=true", {}, 8),
        ("--ft-rdzv-impl=barrier", {}, 8),
        ("--ft-cycle-info-dir=cycles", {"PERDURE_ACTIVE_WORLD_SIZE": "12"}, 12),
        ("--ft-cycle-info-dir=cycles --ft-rdzv-impl=legacy", {}, None),
        (
            "--ft-rank-heartbeat-timeout=60 --ft-log-level=INFO --ft-restart-policy=any-failed --term-timeout=9",
            {},
            None,
        ),
    ],
)
def test_a_range_has_hot_spares_with_the_options_of_a_newer_ft_launcher(line, environ, active):
    assert Line(f"--nnodes=2:3 --nproc-per-node=4 {line} t.py", **environ).settings.active_world_size == active


LINES = {
    "Megatron Bridge": (
        "--rdzv_backend=c10d --rdzv_endpoint=127.0.0.1:29500 --nnodes=1 --nproc-per-node=2 "
        "--ft-rank_section_timeouts=setup:600,step:180,checkpointing:420 --ft-rank_out_of_section_timeout=300 "
        "--monitor-interval=5 --max-restarts=3 --ft-restart-policy=any-failed -m pytest -m 'not slow' -v",
        ["-m", "pytest", "-m", "not slow", "-v"],
    ),
    "torchtitan": (
        "--nproc_per_node=8 --rdzv_backend c10d --rdzv_endpoint=localhost:0 --local-ranks-filter 0 --role rank "
        "--tee 3 -m torchtitan.train --module llama3 --config debug",
        ["-m", "torchtitan.train", "--module", "llama3", "--config", "debug"],
    ),
    "nvidia-resiliency-ext": ("--nnodes=8:12 --nproc-per-node=8 --ft-segment=4 --max-restarts=3 t.py", ["t.py"]),
    "NeMo-Run": (
        "--ignore-missing-fault-tol-cfg --ft-use-infra-group-rank False --rdzv-backend c10d --rdzv-id 1 "
        "--rdzv-endpoint localhost:0 --nnodes 1 --nproc-per-node 2 --node-rank 0 --tee 3 t.py",
        ["t.py"],
    ),
    "torch's tests": ("--nnodes=1:2 \"--rdzv-conf='join_timeout=5,last_call_timeout=1,timeout=5'\" t.py", ["t.py"]),
}


@pytest.mark.parametrize(("line", "command"), LINES.values(), ids=LINES)
def test_the_launch_lines_of_other_projects(line, command):
    assert Line(line).command[2:] == command


# ---- ft_launcher's YAML file ------------------------------------------------------------------------------------


@pytest.mark.parametrize("option", ["--ft-cfg-path", "--config"])
def test_the_section_is_found_anywhere_and_the_command_line_overrides_it(folder, option):
    (folder / "ft.yaml").write_text(
        "\ufeffmodel: {layers: 2}\nexp_manager:\n- fault_tolerance:\n"
        "    initial_rank_heartbeat_timeout: null\n    rank_heartbeat_timeout: 15\n"
        "    rank_section_timeouts: {init: 20, step: null}\n    rank_out_of_section_timeout: 30.5\n"
        "    log_level: DEBUG\n    pci_topo_file: null\n    simulated_fault: {type: hung}\n"
    )
    found = Line(f"{option} ft.yaml --ft-rank-heartbeat-timeout=9 t.py")
    settings = found.settings
    assert (settings.initial_rank_heartbeat_timeout, settings.rank_heartbeat_timeout) == (OFF, 9)
    assert (found.sections["init"], found.sections["step"], settings.rank_out_of_section_timeout) == (20, OFF, 30.5)
    assert [note.split("'")[1] for note in found.notes] == ["log_level", "simulated_fault"]


WRITTEN_BY_FT_LAUNCHER = """\
fault_tolerance:
  enable_nic_monitor: true
  initial_rank_heartbeat_timeout: 3600.0
  link_down_path_template: null
  log_level: 20
  node_health_check_interval: 5.0
  pci_topo_file: null
  rank_heartbeat_timeout: 2700.0
  rank_out_of_section_timeout: null
  rank_section_timeouts: {}
  rank_termination_signal: SIGKILL
  restart_check_interval: 60.0
  safety_factor: 5.0
  workload_check_interval: 5.0
"""
"""From `FaultToleranceConfig().to_yaml_file` of nvidia-resiliency-ext 0.4.1. Version 0.7 writes no such file."""


def test_the_file_that_ft_launcher_writes_is_accepted(folder):
    (folder / "ft.yaml").write_text(WRITTEN_BY_FT_LAUNCHER)
    assert Line("--ft-cfg-path ft.yaml t.py").settings.rank_heartbeat_timeout == 2700


def test_an_unquoted_off_turns_a_timeout_off(folder):
    (folder / "ft.yaml").write_text(
        "fault_tolerance: {rank_heartbeat_timeout: off, rank_section_timeouts: {step: off}}"
    )
    found = Line("--ft-cfg-path ft.yaml t.py")
    assert (found.settings.rank_heartbeat_timeout, found.sections["step"]) == (OFF, OFF)


BOMB = "a0: &a0 {x: 1}\n" + "".join(f"a{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}, *a{n}]}}\n" for n in range(19))
BAD_FILES = {
    "python tag": ("x: !!python/object/apply:os.getcwd []", "without Python tags"),
    "syntax": ("a: [", "valid YAML"),
    "date": ("a: 2026-13-45", "valid YAML"),
    "aliases": (BOMB, "at most"),
    "long aliases": (f"a: &a {'x' * 9000}\nfault_tolerance: {{segment: [{'*a,' * 900}]}}", "aliases expanded"),
    "long number": (f"fault_tolerance: {{rank_heartbeat_timeout: 0x{'f' * 9000}}}", "digits in a number"),
    "long key": (f"fault_tolerance:\n  ? 0x{'f' * 9000}\n  : 1", "digits in a number"),
    "cycle": ("a: &a [*a]", "at most"),
    "deep": ("- " * 5000, "at most"),
    "long": ("#" * 300_000, "at most"),
    "list": ("fault_tolerance: [1]", "name: value"),
    "value": ("fault_tolerance: {rank_heartbeat_timeout: [1]}", "ft.yaml: rank_heartbeat_timeout"),
}


@pytest.mark.parametrize(("text", "named"), BAD_FILES.values(), ids=BAD_FILES)
def test_a_bad_file_is_one_error(folder, text, named):
    (folder / "ft.yaml").write_text(text)
    with pytest.raises(ConfigurationError, match=named):
        Line("--ft-cfg-path ft.yaml t.py")
