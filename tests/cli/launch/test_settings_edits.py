"""Which starts read the job's copies of its settings files, and what a reload does with their edits."""

import os
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from perdure.cli import configuration
from perdure.cli.control import live_job
from perdure.cli.launch import controller_settings, run_command
from perdure.cli.main import build_parsers, main
from perdure.controller.core.state.editions import Edition
from perdure.controller.core.state.retries import AttemptCarryover
from perdure.controller.journal.counts import StoredCounts
from perdure.controller.journal.run_directory import RunDirectory
from perdure.protocol.run_files import changed_settings, settings_files
from perdure.protocol.run_files.changed_settings import ChangedSetting
from perdure.protocol.run_files.settings_files import SettingsFiles, TomlFile, YamlFile
from perdure.protocol.run_files.versions import encode_readable

from ...mentions import Mentions

FIRST = 'save = "first"\nsave_interval = 10\n'
SECOND = 'save = "second"\nsave_interval = 20\n'
BY_ADDRESS = "--nnodes=2 --rdzv-endpoint=127.0.0.1:1 --plain-text"
TOML = Path("perdure.toml")


class Launcher:
    """Runs `perdure run` and `perdure reload` up to the point at which they would start or reach a job."""

    def __init__(self, monkeypatch, capsys):
        self.capsys = capsys
        self.agents = []
        self.requests = []
        self.run = RunDirectory(Path("run"))
        monkeypatch.setattr(run_command, "run_agent", lambda options: self.agents.append(options) or 0)
        monkeypatch.setattr(run_command.early_signals, "hold", lambda: None)
        monkeypatch.setattr(live_job, "locate", lambda args: self.run.path)
        monkeypatch.setattr(live_job, "send", lambda where, request: self.requests.append(request) or "")

    def agent(self, options="", script="true", code=0):
        assert main(f"run --run-dir run {options} -- {script}".split()) == code
        return self.agents[-1]

    def controller(self, agent):
        """Return the options and the configuration of the controller that `agent` would start."""
        args = build_parsers("controller")[0].parse_args(agent.controller[len(run_command.PERDURE) :])
        args.kept_files = controller_settings.find_copies(args, self.run, is_running=False)
        return args, configuration.load(args, os.environ, Path.cwd())

    def begin(self, options="", end=None):
        """Leave the files of an attempt that runs, or has ended with the code `end`."""
        agent = self.agent(options)
        args, chosen = self.controller(agent)
        files = SettingsFiles(chosen.file, args.ft_file, args.of_command, chosen.settings.save, chosen.sources)
        (self.run.path / settings_files.NAME).write_text(settings_files.encode_files(files))
        past = AttemptCarryover(edition=Edition(1, (agent.launch,)))
        self.run.counts.write_bytes(encode_readable(StoredCounts(past)))
        if end is not None:
            self.run.write_exit_status(end, "the end")
        return agent

    def change(self, **changes):
        (self.run.path / changed_settings.NAME).write_bytes(changed_settings.encode_changed(changes))

    def reload(self, *words, code=0):
        """Return the values that the command sends, and its remarks."""
        self.capsys.readouterr()
        assert main(["reload", *words]) == code
        return self.requests.pop().values if code == 0 else self.requests, self.capsys.readouterr().err


@pytest.fixture
def launcher(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", {k: v for k, v in os.environ.items() if not k.startswith(("SLURM", "PERDURE"))})
    TOML.write_text(FIRST)
    return Launcher(monkeypatch, capsys)


# ---- starts ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("end", [None, 75, 143])
@pytest.mark.parametrize("text", [SECOND, "save = ", None], ids=["edited", "invalid", "deleted"])
def test_a_start_that_keeps_the_edition_reads_the_copies(launcher, end, text):
    Path("ft.yaml").write_text("fault_tolerance: {rank_section_timeouts: {step: 77, setup: null}}")
    first = launcher.begin("--config perdure.toml --ft-cfg-path ft.yaml", end)
    for path in (TOML, Path("ft.yaml")):
        path.unlink()
        if text is not None:
            path.write_text(text)
    again = launcher.agent("--config perdure.toml --ft-cfg-path ft.yaml")
    assert (again.settings, again.launch) == (first.settings, first.launch)
    assert launcher.controller(again)[1].settings == first.settings


@pytest.mark.parametrize(
    ("end", "options", "script"),
    [(0, "", "true"), (1, "", "true"), (75, "", "false"), (75, "--save third", "true"), (75, "--config b", "true")],
)
def test_a_persons_launch_reads_the_present_file(launcher, end, options, script):
    launcher.begin(end=end)
    TOML.write_text(SECOND)
    shutil.copy(TOML, "b")
    agent = launcher.agent(options, script)
    assert agent.settings.save_interval == launcher.controller(agent)[1].settings.save_interval == 20


def test_variables_and_options_apply_as_the_new_start_has_them(launcher):
    TOML.write_text(FIRST + 'ft_state_dir = "$DISK/state"\ncalc_ft_timeouts = true\n')
    os.environ["DISK"] = "/one"
    launcher.begin(end=75)
    TOML.unlink()
    os.environ["DISK"] = "/two"
    settings = launcher.agent("--save-interval 5").settings
    assert (settings.ft_state_dir, settings.save_interval) == ("/two/state", 5)


@pytest.mark.parametrize("moved", [["retries.json"], ["retries.json", "verdict.json"]])
@pytest.mark.parametrize(("end", "interval"), [(75, 10), (0, 20)])
def test_an_agent_decides_the_same_while_the_controller_archives_the_attempt(launcher, moved, end, interval):
    launcher.begin(end=end)
    TOML.write_text(SECOND)
    Path("run/attempt-1.moving").mkdir()
    for name in moved:
        Path("run", name).rename(Path("run/attempt-1.moving", name))
    assert launcher.agent().settings.save_interval == interval


def test_a_restarted_node_without_the_run_directory_needs_no_file_unless_it_leads(launcher, monkeypatch):
    first = launcher.agent(f"{BY_ADDRESS} --node-rank=1")
    TOML.write_text(SECOND)
    assert launcher.agent(f"{BY_ADDRESS} --node-rank=1").launch == first.launch, "or it would begin a new edition"
    TOML.write_text("save = ")
    monkeypatch.setattr(run_command.kept_launch, "in_pod", lambda environ: False)
    launcher.agent(f"{BY_ADDRESS} --node-rank=1", code=78)
    monkeypatch.setattr(run_command.kept_launch, "in_pod", lambda environ: True)
    assert launcher.agent(f"{BY_ADDRESS} --node-rank=1").launch == first.launch
    launcher.agent(f"{BY_ADDRESS} --node-rank=0", code=78)


def test_damaged_copies_are_an_error_and_no_reason_to_read_the_present_file(launcher, capsys):
    launcher.begin(end=75)
    Path("run", settings_files.NAME).write_text("{")
    launcher.agent(code=78)
    assert capsys.readouterr().err == Mentions(settings_files.NAME, "delete it")


def test_the_stored_sample_opens(tmp_path):
    sample = Path(__file__).parents[2] / "stored/settings-files-1"
    files = settings_files.read_files(sample)
    assert files.toml == TomlFile("/srv/sample/perdure.toml", "/srv/sample", FIRST)
    assert files.yaml == YamlFile("/srv/sample/ft.yaml", {"rank_section_timeouts": {"step": "77", "setup": None}})
    assert changed_settings.read_changed(sample) == {"save_interval": ChangedSetting(20, 10, is_edit=True)}
    files = replace(files, toml=TomlFile(os.fsdecode(b"/\xff/perdure.toml")))
    (tmp_path / settings_files.NAME).write_text(settings_files.encode_files(files))
    assert settings_files.read_files(tmp_path) == files


# ---- reloads --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("words", "arguments"),
    [
        ("run -- optimizer.lr=1.5e-4", ("optimizer.lr=1.5e-4",)),
        ("-- optimizer.lr=1.5e-4", ("optimizer.lr=1.5e-4",)),
        ("--no-wait run -- --lr 2 --help -- --no-wait", ("--lr", "2", "--help", "--", "--no-wait")),
        ("run", ()),
    ],
)
def test_the_words_behind_the_dashes_are_the_scripts(launcher, words, arguments):
    args = build_parsers("reload")[0].parse_args(["reload", *words.split()])
    assert args.named_job == ("run" if "run" in words else None)
    assert main(["reload", *words.split()]) == 0
    assert launcher.requests[0].arguments == arguments


def test_an_argument_without_the_dashes_is_refused(launcher):
    assert launcher.reload("optimizer.lr=1", code=78) == ([], Mentions("optimizer.lr=1", "`--`"))


def test_a_reload_takes_what_nothing_overrides_from_any_directory(launcher):
    TOML.write_text(FIRST + 'exit_timeout = 70\nmonitor_process_logdir = "$DISK/logs"\n')
    os.environ |= {"PERDURE_STARTUP_TIMEOUT": "500", "DISK": "/one"}
    launcher.begin("--soft-timeout 50")
    launcher.change(most_recent_k=ChangedSetting(5, None))
    edits = "soft_timeout = 40\nstartup_timeout = 400\nmost_recent_k = 2\nrespawn = false\n"
    TOML.write_text(f'save = "./first"\nsave_interval = 20\nmonitor_process_logdir = "$DISK/logs"\n{edits}')
    del os.environ["DISK"]
    os.chdir("/")
    values, text = launcher.reload()
    assert values == {"save_interval": 20}
    assert sorted(text.splitlines()) == [
        Mentions("ignoring", "exit_timeout = unset (was 70 s)", "needs a value"),
        Mentions("ignoring", "most_recent_k = 2", "perdure set takes precedence"),
        Mentions("ignoring", "respawn = false", "perdure stop"),
        Mentions("ignoring", "soft_timeout = 40 s", "--soft-timeout takes precedence"),
        Mentions("ignoring", "startup_timeout = 400 s", "PERDURE_STARTUP_TIMEOUT takes precedence"),
        Mentions("taking", "save_interval = 20 (was 10)"),
    ]


def test_a_reload_compares_the_file_with_what_the_last_one_has_taken(launcher):
    launcher.begin()
    launcher.change(save_interval=ChangedSetting(20, 10, is_edit=True))
    assert launcher.reload()[0] == {"save_interval": 10}
    TOML.write_text(FIRST.replace("10", "20"))
    assert launcher.reload() == ({}, "")


def test_a_reload_takes_the_timeouts_of_ft_launchers_file(launcher):
    Path("ft.yaml").write_text("fault_tolerance: {rank_heartbeat_timeout: 77}")
    launcher.begin("--ft-cfg-path ft.yaml")
    Path("ft.yaml").write_text("fault_tolerance: {rank_heartbeat_timeout: 88, segment: 2}")
    assert launcher.reload() == ({"rank_heartbeat_timeout": 88.0}, Mentions("ignoring", "ft.yaml", "segment = 2"))


def test_a_file_with_another_save_gives_nothing_unless_the_job_has_moved_there(launcher):
    launcher.begin()
    TOML.write_text(SECOND)
    assert launcher.reload() == ({}, Mentions("second", "save_interval = 20", "another experiment"))
    launcher.change(save=ChangedSetting(os.path.abspath("second"), os.path.abspath("first")))
    assert launcher.reload()[0] == {"save_interval": 20}


def test_an_invalid_file_fails_only_a_reload_that_would_take_it(launcher):
    launcher.begin()
    TOML.write_text(FIRST + 'most_recent_k = "many"\n')
    assert launcher.reload(code=78) == ([], Mentions("most_recent_k", "many"))
    assert launcher.reload("--", "lr=1") == ({}, Mentions("keeps its settings", "most_recent_k"))
    TOML.unlink()
    assert launcher.reload() == ({}, Mentions("keeps its settings", "does not exist"))


def test_a_reload_with_arguments_names_the_edit_that_it_leaves(launcher):
    launcher.begin()
    TOML.write_text(FIRST.replace("10", "20"))
    assert launcher.reload("--", "lr=1") == ({}, Mentions("ignoring", "save_interval = 20 (was 10)", "perdure reload"))
