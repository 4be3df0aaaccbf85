"""The sources of the configuration: file, environment, command line."""

import argparse
import errno
import re
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from perdure.checkpoint_io.directory.training_file import IN_HOME, mark_moved, name_on_node
from perdure.cli.configuration import RESERVED, Configuration, add_arguments, load, try_directories
from perdure.cli.options import Parser
from perdure.protocol.config.knobs import show
from perdure.protocol.config.rules import ConfigurationError
from perdure.protocol.host.directory_trial import problem_of
from perdure.protocol.settings import KNOBS, OFF, Settings

from ..tree import tracked


def read(folder: Path, toml: str = "", environ: dict[str, str] | None = None, words: str = "") -> Configuration:
    if toml:
        (folder / "perdure.toml").write_text(toml)
    parser = argparse.ArgumentParser(allow_abbrev=False)
    add_arguments(parser)
    return load(parser.parse_args(words.split()), environ or {}, folder)


def errors(folder: Path, toml: str = "", environ: dict[str, str] | None = None, words: str = "") -> list[str]:
    with pytest.raises(ConfigurationError) as caught:
        read(folder, toml, environ, words)
    return [str(each) for each in caught.value.violations]


def test_without_any_source_the_defaults_hold(tmp_path: Path) -> None:
    found = read(tmp_path, environ={"HOME": "/root", "PERDURE_NODE": "n0"})
    assert found.settings == Settings()
    assert found.chosen == {}
    assert "soft_timeout = 60 s (default)" in found.lines


def test_later_sources_win_and_each_value_records_its_source(tmp_path: Path) -> None:
    found = read(
        tmp_path,
        'soft_timeout = "10s"\nhard_timeout = 20\nheartbeat_interval = 1\n',
        {"PERDURE_HARD_TIMEOUT": "30", "PERDURE_HEARTBEAT_INTERVAL": "2s"},
        "--heartbeat-interval 3s --no-respawn",
    )
    settings = found.settings
    assert (settings.soft_timeout, settings.hard_timeout, settings.heartbeat_interval) == (10.0, 30.0, 3.0)
    assert settings.respawn is False
    assert len(found.lines) == len(KNOBS)
    assert "soft_timeout = 10 s (perdure.toml)" in found.lines
    assert "hard_timeout = 30 s (PERDURE_HARD_TIMEOUT)" in found.lines
    assert "heartbeat_interval = 3 s (--heartbeat-interval)" in found.lines
    assert "respawn = false (--no-respawn)" in found.lines
    assert found.chosen["hard_timeout"] == "30 s"


TEXTS = {
    "metrics_host": "::1",
    "network_interface": "eth0",
    "notify_webhook": "env:HOOK",
    "notify_command": "./notify.sh",
    "node_health_command": "./check.sh",
    "notify_on": "incident,failed",
    "monitor_process_logdir": "/tmp",
    "preload": "transformers,my.data",
    "ft_state_dir": "/state",
    "save": "/ckpt",
    "trainer_save_dir": "/own",
    "rank_section_timeouts": "setup=600,step=9,checkpointing=420,eval=90",
    "non_persistent_local_ckpt_dir": "/local",
    "gpu_relative_perf_threshold": "0.8",
    "gpu_individual_perf_threshold": "0.8",
}
DURABLE = 'save = "/ckpt"\n'
LOCAL = 'non_persistent_local_ckpt_dir = "/local"\n'
BESIDE = {
    "metrics_host": "metrics_port = 0\n",
    "save_retain_interval": DURABLE,
    **dict.fromkeys(("notify_on", "notify_interval"), 'notify_command = "./notify.sh"\n'),
    "heartbeat_interval": "heartbeat_timeout = 100\n",
    "barrier_timeout": "hard_timeout = 61\nheartbeat_timeout = 61\n",
    "ft_state_dir": "calc_ft_timeouts = true\n",
    "non_persistent_local_ckpt_dir": "non_persistent_save_interval = 3\n",
    "non_persistent_save_interval": LOCAL,
    "spiky_loss_factor": "check_for_spiky_loss = true\n",
    **dict.fromkeys(
        ("simulated_fault_type", "simulated_fault_rank", "simulated_fault_base_delay"), "simulate_fault = true\n"
    ),
    **dict.fromkeys(("save_interval", "most_recent_k", "ckpt_step", "async_save", "on_busy", "save_timeout"), DURABLE),
    **dict.fromkeys(
        ("non_persistent_local_ckpt_algo", "replication", "on_partial_checkpoint"),
        LOCAL + "non_persistent_save_interval = 3\n",
    ),
}
"""The prerequisites that the file needs for each setting to take a non-default value."""


@pytest.mark.parametrize("name", KNOBS)
def test_every_setting_can_be_set_from_every_source(tmp_path: Path, name: str) -> None:
    knob, default = KNOBS[name], getattr(Settings(), name)
    if isinstance(default, bool):
        value, in_file, as_text = not default, str(not default).lower(), str(not default)
        words = knob.flag if value else knob.flag.replace("--", "--no-", 1)
    else:
        text = TEXTS.get(name) or next(
            (each for each in knob.choices if isinstance(default, str) and each != default), None
        )
        value = text or (61.5 if isinstance(default, float) else 3)
        in_file, as_text, words = (f'"{text}"' if text else str(value)), str(value), f"{knob.flag}={value}"
    beside = BESIDE.get(name, "#\n")
    for found in (
        read(tmp_path, beside + f"{name} = {in_file}\n"),
        read(tmp_path, beside, {knob.variable: as_text}),
        read(tmp_path, beside, words=words),
    ):
        assert getattr(found.settings, name) == value


def test_options_are_forwarded_unchanged(tmp_path: Path) -> None:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    add_arguments(parser)
    given = ["--soft-timeout=50s", "--save=/my disk/a", "--save-interval=5", "--no-async-save"]
    found = load(parser.parse_args(given), {"PERDURE_MOST_RECENT_K": "2"}, tmp_path)
    assert sorted(found.command_line()) == sorted(given)
    assert found.settings.most_recent_k == 2


def test_off_in_a_file_and_in_the_environment(tmp_path: Path) -> None:
    found = read(tmp_path, 'soft_timeout = "off"\n', {"PERDURE_MAX_ITERATIONS": "null"})
    assert found.settings.soft_timeout == OFF
    assert found.settings.max_iterations is None
    assert "max_iterations = off (PERDURE_MAX_ITERATIONS)" in found.lines


def test_all_errors_of_all_sources_come_at_once(tmp_path: Path) -> None:
    found = errors(
        tmp_path,
        'soft_timeout = "2m"\nsoft_timout = 3\nbarrier_timeout = "off"\nhard_timeout = 90\n',
        {"PERDURE_MAX_ITERATIONS": "0", "PERDURE_HARD_TIMEOT": "1"},
        "--min-world-size many",
    )
    assert [text.splitlines()[0] for text in found] == [
        "perdure.toml: soft_timout = 3",
        'perdure.toml: barrier_timeout = "off"',
        "PERDURE_MAX_ITERATIONS=0",
        "PERDURE_HARD_TIMEOT=1",
        "--min-world-size=many",
        "soft_timeout = 120 s (perdure.toml), hard_timeout = 90 s (perdure.toml)",
    ]
    assert "did you mean soft_timeout?" in found[0]
    assert "did you mean PERDURE_HARD_TIMEOUT?" in found[3]


@pytest.mark.parametrize(
    ("words", "derived"),
    [
        ("--soft-timeout=600", {"hard_timeout": 630, "barrier_timeout": 660}),
        ("--soft-timeout=100 --barrier-timeout=120", {"hard_timeout": 110}),
        ("--soft-timeout=600 --hard-timeout=off", {"barrier_timeout": 660}),
        ("--hard-timeout=300", {"barrier_timeout": 330}),
        ("--heartbeat-timeout=300", {"barrier_timeout": 360}),
        ("--soft-timeout=80", {}),
        ("--soft-timeout=off", {}),
    ],
)
def test_a_timeout_that_is_not_set_rises_above_one_that_is(tmp_path: Path, words: str, derived: dict[str, int]) -> None:
    found = read(tmp_path, words=words)
    assert {name: getattr(found.settings, name) for name in found.derived} == derived
    assert all(f"{name} = {value} s (derived)" in found.lines for name, value in derived.items())
    assert derived.keys() <= found.changed.keys() - found.sources.keys()


def test_a_wrong_value_is_an_error_even_where_it_is_overridden(tmp_path: Path) -> None:
    (found,) = errors(tmp_path, 'soft_timeout = "soon"\n', words="--soft-timeout 10s")
    assert found.startswith('perdure.toml: soft_timeout = "soon"')


def test_rules_skip_a_setting_with_an_invalid_value(tmp_path: Path) -> None:
    (found,) = errors(tmp_path, 'hard_timeout = "soon"\nsoft_timeout = 100\n')
    assert found.startswith("perdure.toml: hard_timeout")


def test_needs_rules_use_effective_values_and_cite_their_sources(tmp_path: Path) -> None:
    (found,) = errors(tmp_path, 'save = "/ckpt"\nsave_interval = 5\n', {"PERDURE_SAVE": "off"})
    assert found.startswith("save_interval = 5 (perdure.toml), save = off (PERDURE_SAVE)\n")
    (found,) = errors(tmp_path, "#\n", words="--on-busy skip")
    assert found.startswith("on_busy = skip (--on-busy), save = off, non_persistent_local_ckpt_dir = off\n")
    assert read(tmp_path, "replication = 0\nsave_interval = 'off'\n").settings == Settings()


def test_replication_needs_no_other_setting_of_the_local_tier(tmp_path: Path) -> None:
    assert read(tmp_path, words="--replication 1").settings == Settings(replication=1)
    for other in ("local-ckpt-dir /disk", "local-ckpt-dir off", "save-interval 5", "local-ckpt-algo atomic"):
        assert read(tmp_path, words=f"--replication 1 --non-persistent-{other}").settings.replication == 1
    assert read(tmp_path, "[checkpoint]\nreplication = false\nreplication_factor = 2\n").settings == Settings()
    (found,) = errors(
        tmp_path, "#\n", words="--replication 1 --save /a --save-interval 5 --non-persistent-save-interval 9"
    )
    assert "non_persistent_save_interval < save_interval" in found


def test_new_processes_for_a_restart_do_not_need_respawn(tmp_path: Path) -> None:
    found = read(tmp_path, words="--restart-mode=process --preload=json --no-respawn")
    assert found.settings == Settings(restart_mode="process", preload="json", respawn=False)


def test_needs_rules_skip_an_invalid_directory(tmp_path: Path) -> None:
    (found,) = errors(tmp_path, 'save = "$UNSET/ckpt"\nsave_interval = 5\n')
    assert found.startswith('perdure.toml: save = "$UNSET/ckpt"')


@pytest.mark.parametrize(
    ("toml", "words"),
    [
        ("[perdure]\nsoft_timeout = 1\n", "delete the line [perdure]"),
        ("soft_timeout = \n", "line 1"),
        ("soft_timeout = 1\nsoft_timeout = 2\n", "the file must be valid TOML"),
        ("soft_timeout = [1, 2]\n", "soft_timeout must be a duration"),
        ("hard_timeout = 2020-01-01\n", "hard_timeout must be a duration"),
        ("zzz = 1\n", "unknown setting zzz"),
    ],
)
def test_invalid_files_are_refused(tmp_path: Path, toml: str, words: str) -> None:
    (found,) = errors(tmp_path, toml)
    assert words in found


def test_a_binary_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "perdure.toml").write_bytes(b"\xff\xfe\x00")
    (found,) = errors(tmp_path)
    assert "the file must be UTF-8" in found


def test_a_directory_in_place_of_the_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "perdure.toml").mkdir()
    (found,) = errors(tmp_path)
    assert "must be readable" in found


def test_a_file_that_was_named_must_exist(tmp_path: Path) -> None:
    (found,) = errors(tmp_path, words="--config gone.toml")
    assert "gone.toml" in found
    (found,) = errors(tmp_path, environ={"PERDURE_CONFIG": "gone2.toml"})
    assert "gone2.toml" in found


def test_a_named_file_is_read_in_place_of_the_usual_one(tmp_path: Path) -> None:
    (tmp_path / "other.toml").write_text("soft_timeout = 5\n")
    found = read(tmp_path, "soft_timeout = 6\n", words="--config other.toml")
    assert found.settings.soft_timeout == 5.0
    assert found.sources == {"soft_timeout": "other.toml"}


def test_help_lists_every_setting_with_its_default_in_its_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "100")
    parser = Parser()
    add_arguments(parser)
    groups = dict(part.split(":\n", 1) for part in parser.format_help().split("\n\n") if ":\n" in part)
    for knob in KNOBS.values():
        (line,) = re.findall(rf"^  {knob.flag}[ ,].*(?:\n {{20}}.*)*", groups[knob.group], re.MULTILINE)
        separator = ", meaning " if show(knob.default) == "off" else "; off: "
        off = separator + knob.off if knob.off else ""
        assert " ".join(line.split()).endswith(f"{knob.meaning} (default: {show(knob.default)}{off})")
        assert re.fullmatch(r"[A-Z].*\.", knob.meaning), "a help text consists of complete sentences"
        assert line.count("\n") <= 4


def test_every_perdure_variable_in_the_source_is_known() -> None:
    """A variable that the code uses but RESERVED lacks would be refused as a misspelled setting."""
    sources = tracked("cli", "checkpoint_io", "controller", "protocol", "worker_runtime", suffix=".py")
    used = {name for path in sources for name in re.findall(r"\bPERDURE_[A-Z0-9_]*[A-Z0-9]\b", path.read_text())}
    known = {knob.variable for knob in KNOBS.values()} | RESERVED
    assert used - known == set()


def test_a_setting_set_to_its_default_is_not_reported_as_changed() -> None:
    sources = {"soft_timeout": "perdure.toml", "hard_timeout": "perdure.toml"}
    assert Configuration(Settings(soft_timeout=30.0), sources).changed == {"soft_timeout": "30 s"}


@pytest.mark.parametrize("service", ["PERDURE", "PERDURE_METRICS", "PERDURE_SAVE"])
@pytest.mark.parametrize("protocol", ["tcp", "udp"])
def test_the_variables_of_a_kubernetes_service_are_no_settings(tmp_path, service, protocol):
    url = f"{protocol}://10.96.0.7:9400"
    port = f"PORT_9400_{protocol.upper()}"
    variables = {"SERVICE_HOST": "10.96.0.7", "SERVICE_PORT": "9400", "SERVICE_PORT_HTTP": "9400", "PORT": url}
    variables |= {port: url, f"{port}_PROTO": protocol, f"{port}_PORT": "9400", f"{port}_ADDR": "10.96.0.7"}
    environ = {f"{service}_{name}": value for name, value in variables.items()}
    assert read(tmp_path, environ=environ) == read(tmp_path)
    assert read(tmp_path, environ=environ | {"PERDURE_METRICS_PORT": "9400"}).settings.metrics_port == 9400


@pytest.mark.parametrize("name", ["ft_state_dir", "non_persistent_local_ckpt_dir"])
def test_a_full_directory_refuses_only_a_first_start(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    full = problem_of("the disk is full", OSError(errno.ENOSPC, "full"))
    monkeypatch.setattr("perdure.checkpoint_io.storage.directory.check_writable", lambda *_, **__: full)
    directory = tmp_path / "used"
    chosen = SimpleNamespace(settings=Settings(**{name: str(directory)}), sources={name: "a flag"})
    with pytest.raises(ConfigurationError, match="the disk is full"):
        try_directories(chosen, [name])
    (directory / "node").mkdir(parents=True)
    (directory / "node" / name_on_node(7)).touch()
    try_directories(chosen, [name])


def test_a_job_does_not_wait_for_a_full_directory_that_its_training_has_left(tmp_path, monkeypatch):
    error = OSError(errno.ENOSPC, "full")
    storage = "perdure.checkpoint_io.storage.directory"
    monkeypatch.setattr(f"{storage}.check_writable", Mock(return_value=problem_of("the disk is full", error)))
    monkeypatch.setattr(f"{storage}.write_atomic", Mock(side_effect=error))
    chosen = SimpleNamespace(settings=Settings(save=str(tmp_path)), sources={"save": "a flag"})
    (tmp_path / IN_HOME).touch()
    try_directories(chosen, ["save"])
    mark_moved(tmp_path, "/new")
    with pytest.raises(ConfigurationError, match="--save /new"):
        try_directories(chosen, ["save"])


def test_only_the_given_sections_are_passed_on_to_another_command(tmp_path: Path) -> None:
    found = read(tmp_path, "rank_section_timeouts = { step = '3m' }")
    assert found.settings.is_section_given("step")
    assert found.variables() == {"PERDURE_RANK_SECTION_TIMEOUTS": "step=180"}


def test_a_step_timeout_in_the_environment_applies_in_any_position(tmp_path: Path) -> None:
    found = read(tmp_path, environ={"PERDURE_RANK_SECTION_TIMEOUTS": "setup=1800,step=180,checkpointing=420"})
    assert found.settings.is_section_given("step")
    assert read(tmp_path, environ=found.variables()).settings == found.settings


def test_the_settings_of_a_feature_that_is_switched_off_are_ignored(tmp_path: Path) -> None:
    found = read(tmp_path, 'save = "/c"\non_busy = "wait"', words="--no-async-save")
    assert found.warnings == ("ignoring on_busy: async_save is off",)
