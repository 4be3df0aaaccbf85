"""Parsing individual settings, and the rules between them."""

import ast
import math
from typing import get_args

import msgspec
import pytest

from perdure.protocol.config.given_sections import SECTIONS, as_fields
from perdure.protocol.config.knobs import KnobKind, Unusable, parse, show
from perdure.protocol.config.rules import ConfigurationError, size_violations, violations
from perdure.protocol.settings import KNOBS, OFF, Settings

from ..tree import ROOT, tracked

FOLDERS = ("cli", "checkpoint_io", "controller", "integrations", "worker_runtime")

NODES_OWN = {"non_persistent_local_ckpt_dir": "/local", "non_persistent_save_interval": 10}


def test_every_setting_has_a_knob_and_every_knob_a_setting() -> None:
    assert (*KNOBS, "given_sections") == Settings.__struct_fields__


def test_every_setting_is_used() -> None:
    """Declaring a setting, or copying it for a rank, does not count as using it."""
    files = set(tracked(*FOLDERS, suffix=".py"))
    texts = [path.read_text() for path in files - {ROOT / "checkpoint_io" / "settings.py"}]
    trees = (ast.parse(text) for text in texts if "settings." in text)
    attributes = (node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Attribute))
    names = (KNOBS.keys() - {SECTIONS}) | {"section_timeouts"}
    read = {node.attr for node in attributes if node.attr in names and ast.unparse(node.value).endswith("settings")}
    assert names - read == set()


def test_a_knob_is_completed_from_its_field() -> None:
    knob = KNOBS["granularity"]
    assert (knob.flag, knob.variable, knob.default) == ("--granularity", "PERDURE_GRANULARITY", "node")
    assert (knob.kind, knob.choices) == (KnobKind.CHOICE, ("node", "rank"))
    assert KNOBS["min_world_size"].group == knob.group != KNOBS["max_iterations"].group
    kinds = {name: KNOBS[name].kind for name in ("soft_timeout", "max_iterations", "respawn", "save", "preload")}
    assert [*kinds.values()] == [KnobKind.DURATION, KnobKind.COUNT, KnobKind.FLAG, KnobKind.DIRECTORY, KnobKind.MODULES]


OF_HANGS = {
    "soft_timeout",
    "hard_timeout",
    "rank_out_of_section_timeout",
    "initial_rank_heartbeat_timeout",
    "rank_heartbeat_timeout",
    "output_timeout",
}
"""The timeouts of hang detection."""

CAN_BE_OFF = OF_HANGS | {"takeover_timeout", "straggler_report_time_interval", "grow_wait"}


def test_off_is_documented_wherever_the_type_allows_it() -> None:
    types = {field.name: get_args(field.type)[0] for field in msgspec.structs.fields(Settings) if field.name in KNOBS}
    optional = {name for name, type_ in types.items() if type(None) in get_args(type_)}
    assert {name for name, knob in KNOBS.items() if knob.off} == optional | CAN_BE_OFF


def test_rules_name_knobs() -> None:
    named = {name for knob in KNOBS.values() for name in (*knob.less_than, *" or ".join(knob.needs).split(" or "))}
    assert named <= KNOBS.keys() | {""}


def test_the_defaults_break_no_rule() -> None:
    assert violations(Settings()) == []


def test_settings_with_disabled_timeouts_round_trip() -> None:
    sent = Settings(soft_timeout=OFF, active_world_size=4, monitor_process_logdir="/logs")
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(sent), type=Settings) == sent


@pytest.mark.parametrize(
    ("given", "seconds"),
    [
        (90, 90.0),
        (0.5, 0.5),
        ("90", 90.0),
        ("90s", 90.0),
        ("2m", 120.0),
        ("2 min", 120.0),
        ("500ms", 0.5),
        ("1.5h", 5400.0),
        (" .5S ", 0.5),
        ("1e3", 1000.0),
        ("off", OFF),
        ("None", OFF),
        ("null", OFF),
    ],
)
def test_a_time_is_a_number_of_seconds_or_a_text_with_a_unit(given: object, seconds: float) -> None:
    assert parse(KNOBS["soft_timeout"], given, text=isinstance(given, str)) == seconds


@pytest.mark.parametrize(
    "given", [0, -1, "0", "-5s", "90x", "s", "", "30s1m", True, None, [], math.nan, math.inf, "inf"]
)
def test_invalid_durations_are_rejected(given: object) -> None:
    with pytest.raises(Unusable, match="soft_timeout must be"):
        parse(KNOBS["soft_timeout"], given, text=False)


@pytest.mark.parametrize("name", [knob.name for knob in KNOBS.values() if knob.kind is KnobKind.DURATION])
def test_a_wait_cannot_be_off(name: str) -> None:
    knob = KNOBS[name]
    if name in CAN_BE_OFF:
        assert parse(knob, "off", text=True) == OFF
    else:
        with pytest.raises(Unusable, match=f"{name} cannot be off: every wait needs a timeout"):
            parse(knob, "off", text=True)


@pytest.mark.parametrize(
    ("given", "limits"),
    [
        ("step=9", "setup=600,step=9,checkpointing=420"),
        ({"step": 9, "warm-up.2": "2m", "eval": "off"}, "setup=600,step=9,checkpointing=420,eval=off,warm-up.2=120"),
        (" eval = 1.5h , step=off", "setup=600,step=off,checkpointing=420,eval=5400"),
    ],
)
def test_section_timeouts_are_merged_with_the_defaults(given: object, limits: str) -> None:
    knob = KNOBS["rank_section_timeouts"]
    parsed = parse(knob, given, text=isinstance(given, str))
    assert parse(knob, parsed, text=True) == parsed
    settings = Settings(**as_fields({SECTIONS: parsed}))
    assert settings.rank_section_timeouts == limits
    assert settings.is_section_given("step")
    assert not settings.is_section_given("setup")
    assert settings.section_timeouts["step"] in (9.0, OFF)
    assert settings.section_timeouts == {"setup": 600, "checkpointing": 420, **settings.given_section_timeouts}


@pytest.mark.parametrize("given", [3, "", "step", "step=", "step=0", "step=-1", "a b=3", "=3", {}, {"step": True}, []])
def test_invalid_section_timeouts_are_rejected(given: object) -> None:
    with pytest.raises(Unusable, match="rank_section_timeouts must be a duration for each section name"):
        parse(KNOBS["rank_section_timeouts"], given, text=isinstance(given, str))


def test_the_number_of_sections_is_limited() -> None:
    with pytest.raises(Unusable, match="at most 16 names, including setup, step, checkpointing"):
        parse(KNOBS["rank_section_timeouts"], {f"s{n}": 1 for n in range(14)}, text=False)


@pytest.mark.parametrize("given", [0.7, "0.7", " .70 "])
def test_a_share_is_a_number_between_0_and_1(given: object) -> None:
    knob = KNOBS["gpu_relative_perf_threshold"]
    assert parse(knob, given, text=isinstance(given, str)) == "0.7"
    for wrong in (0, 1, -0.5, 70, "70%", True, None, math.nan):
        with pytest.raises(Unusable, match="must be a number between 0 and 1"):
            parse(knob, wrong, text=False)


@pytest.mark.parametrize("name", ["termination_grace_time", "last_call_wait"])
def test_a_wait_may_be_zero_but_not_negative(name: str) -> None:
    assert parse(KNOBS[name], 0, text=False) == 0.0
    with pytest.raises(Unusable, match=f"{name} must be 0 or more seconds"):
        parse(KNOBS[name], -0.1, text=False)


@pytest.mark.parametrize(
    ("name", "given", "value"),
    [
        ("active_world_size", 8, 8),
        ("active_world_size", "off", None),
        ("max_iterations", "none", None),
        ("granularity", "rank", "rank"),
        ("respawn", False, False),
        ("monitor_process_logdir", "/var/log/job", "/var/log/job"),
        ("monitor_process_logdir", "none", None),
        ("save", "/ckpt", "/ckpt"),
        ("save_interval", 100, 100),
        ("save_interval", "auto", "auto"),
        ("save_interval", "off", None),
        ("most_recent_k", "off", None),
        ("async_save", False, False),
        ("on_busy", "wait", "wait"),
        ("replication", 0, 0),
        ("replication", 2, 2),
        ("preload", "auto", "auto"),
        ("preload", "off", None),
        ("preload", ["transformers", "my.data"], "transformers,my.data"),
    ],
)
def test_values_of_a_file(name: str, given: object, value: object) -> None:
    assert parse(KNOBS[name], given, text=False) == value


@pytest.mark.parametrize(
    ("name", "given", "rule"),
    [
        ("active_world_size", 8.5, "must be a whole number"),
        ("active_world_size", True, "must be a whole number"),
        ("active_world_size", 0, "must be 1 or more"),
        ("min_world_size", "off", "cannot be off"),
        ("max_iterations", 0, "must be 1 or more"),
        ("max_rank_faults", -1, "must be 1 or more"),
        ("granularity", "nodes", "must be node or rank"),
        ("granularity", 1, "must be node or rank"),
        ("granularity", "off", "cannot be off"),
        ("respawn", 2, "must be true or false"),
        ("monitor_process_logdir", "true", "must be the path of a directory"),
        ("monitor_process_logdir", 3, "must be the path of a directory"),
        ("save", "", "must be the path of a directory"),
        ("save_interval", 0, "must be 1 or more"),
        ("save_interval", "often", "must be a whole number or auto or continuous"),
        ("ckpt_step", 0, "must be 1 or more"),
        ("on_busy", "replace", "must be skip or wait"),
        ("replication", -1, "must be 0 or more"),
        ("preload", "", "must be a comma-separated list of modules"),
        ("preload", [], "must be a comma-separated list of modules"),
        ("preload", ["json", 3], "must be a comma-separated list of modules"),
        ("preload", True, "must be a comma-separated list of modules"),
        ("preload", "my-data", "must be a comma-separated list of modules"),
        ("preload", "auto,json", "must be auto or module names, not both"),
    ],
)
def test_invalid_toml_values_state_the_rule(name: str, given: object, rule: str) -> None:
    with pytest.raises(Unusable) as caught:
        parse(KNOBS[name], given, text=False)
    assert caught.value.rule.startswith(f"{name} {rule}")
    assert caught.value.fix


@pytest.mark.parametrize("name", ["most_recent_k", "save_interval", "max_iterations", "soft_timeout"])
def test_zero_is_refused_with_the_advice_to_write_off(name: str) -> None:
    with pytest.raises(Unusable) as caught:
        parse(KNOBS[name], 0)
    assert caught.value.example == "off"


@pytest.mark.parametrize(
    ("name", "given", "value"),
    [
        ("active_world_size", "8", 8),
        ("respawn", "no", False),
        ("respawn", "OFF", False),
        ("observe_only", "1", True),
        ("save_interval", "Auto", "auto"),
        ("save_interval", "100", 100),
        ("preload", " json , my.data,json", "json,my.data"),
    ],
)
def test_texts_of_the_environment(name: str, given: str, value: object) -> None:
    assert parse(KNOBS[name], given, text=True) == value


@pytest.mark.parametrize(("name", "given"), [("active_world_size", "8.5"), ("respawn", "maybe"), ("respawn", "")])
def test_invalid_strings_are_rejected(name: str, given: str) -> None:
    with pytest.raises(Unusable):
        parse(KNOBS[name], given, text=True)


@pytest.mark.parametrize(
    ("changed", "rule"),
    [
        ({"soft_timeout": 90.0}, "soft_timeout < hard_timeout"),
        ({"hard_timeout": 120.0}, "hard_timeout < barrier_timeout"),
        ({"hard_timeout": OFF, "soft_timeout": 120.0}, "soft_timeout < barrier_timeout"),
        ({"heartbeat_interval": 60.0}, "heartbeat_interval < heartbeat_timeout"),
        ({"heartbeat_timeout": 120.0}, "heartbeat_timeout < barrier_timeout"),
        ({"termination_grace_time": 120.0}, "termination_grace_time < barrier_timeout"),
        ({"last_call_wait": 200.0}, "last_call_wait < barrier_timeout"),
        ({"active_world_size": 4, "min_world_size": 5}, "min_world_size <= active_world_size"),
        ({"active_world_size": 6, "world_size_multiple_of": 4}, "active_world_size must be a multiple of"),
        ({"save_interval": 10}, "save_interval needs save"),
        ({"most_recent_k": 2}, "most_recent_k needs save"),
        ({"most_recent_k": 2, **NODES_OWN}, "most_recent_k needs save"),
        ({"ckpt_step": 7}, "ckpt_step needs save or non_persistent_local_ckpt_dir"),
        ({"async_save": False}, "async_save needs save or non_persistent_local_ckpt_dir"),
        ({"on_busy": "wait"}, "on_busy needs save or non_persistent_local_ckpt_dir"),
        ({"on_busy": "wait", "async_save": False, "save": "/c"}, "on_busy needs async_save"),
        ({"save_timeout": 5.0}, "save_timeout needs save or non_persistent_local_ckpt_dir"),
        ({"non_persistent_save_interval": 5}, "non_persistent_save_interval needs non_persistent_local_ckpt_dir"),
        (
            {"non_persistent_local_ckpt_dir": "/local"},
            "non_persistent_local_ckpt_dir needs non_persistent_save_interval",
        ),
        ({"non_persistent_local_ckpt_algo": "atomic", "save": "/c"}, "non_persistent_local_ckpt_algo needs non_"),
        ({"replication": 1}, "replication needs save or non_persistent_local_ckpt_dir"),
        ({"save": "/local", **NODES_OWN}, "save must not be inside non_persistent_local_ckpt_dir"),
        ({"save": "/local/./durable/", **NODES_OWN}, "save must not be inside non_persistent_local_ckpt_dir"),
        ({"save": "/c", "save_interval": 10, **NODES_OWN}, "non_persistent_save_interval < save_interval"),
        ({"save": "/c", "save_interval": "auto"}, "save_interval = auto needs most_recent_k"),
    ],
)
def test_each_rule_between_knobs(changed: dict[str, object], rule: str) -> None:
    (violation,) = violations(msgspec.structs.replace(Settings(), **changed))
    assert violation.rule.startswith(rule)
    for name in violation.knobs:
        assert f"{name} = " in violation.given
    assert violation.fix


@pytest.mark.parametrize(
    "changed",
    [
        {"soft_timeout": OFF},
        {"hard_timeout": OFF},
        {"soft_timeout": OFF, "hard_timeout": OFF},
        {"active_world_size": 8, "world_size_multiple_of": 4, "min_world_size": 8},
        {"min_world_size": 3, "world_size_multiple_of": 4},
        {"save": "/c"},
        {"save": "/c", "save_interval": 1, "most_recent_k": 1, "ckpt_step": 5, "async_save": False},
        {"save": "/c", "save_interval": 11, **NODES_OWN, "replication": 2, "non_persistent_local_ckpt_algo": "atomic"},
        {"save": "/c", "save_interval": "auto", "most_recent_k": 1, **NODES_OWN},
        {"save": "/local2", **NODES_OWN},
        {**NODES_OWN, "ckpt_step": 5, "on_busy": "wait", "save_timeout": 5.0},
    ],
)
def test_combinations_that_are_fine(changed: dict[str, object]) -> None:
    assert violations(msgspec.structs.replace(Settings(), **changed)) == []


def test_all_contradictions_come_in_one_error() -> None:
    broken = Settings(
        soft_timeout=500.0, hard_timeout=400.0, heartbeat_interval=70.0, active_world_size=3, min_world_size=4
    )
    error = ConfigurationError(violations(broken))
    assert len(error.violations) == 5
    text = str(error)
    assert text.startswith("5 errors in the configuration:")
    for words in ("soft_timeout = 500 s, hard_timeout = 400 s", "heartbeat_interval = 70 s", "min_world_size = 4"):
        assert words in text


def test_an_explicit_default_still_needs_its_prerequisite() -> None:
    given: dict[str, str] = dict.fromkeys(
        ("on_busy", "non_persistent_local_ckpt_algo", "replication", "save_interval"), "perdure.toml"
    )
    assert [each.knobs[0] for each in violations(Settings(), given)] == ["on_busy", "non_persistent_local_ckpt_algo"]


@pytest.mark.parametrize(
    ("ranks", "names"), [(8, []), (3, ["active_world_size"]), (1, ["active_world_size", "min_world_size"])]
)
def test_a_job_with_too_few_ranks(ranks: int, names: list[str]) -> None:
    found = size_violations(Settings(active_world_size=4, min_world_size=2), ranks)
    assert [name for each in found for name in each.knobs] == names


@pytest.mark.parametrize(
    ("value", "text"), [(OFF, "off"), (None, "off"), (True, "true"), (0.5, "0.5 s"), (4, "4"), ("node", "node")]
)
def test_values_are_shown_as_they_are_written(value: object, text: str) -> None:
    assert show(value) == text
