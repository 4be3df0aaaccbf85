"""The configuration of Megatron Bridge, pasted into perdure.toml or passed as the values of a script."""

import argparse
import signal

import pytest
from msgspec.structs import replace

from perdure.cli.configuration import add_arguments, load
from perdure.protocol.config.bridge import TABLES, map_bridge
from perdure.protocol.config.documents import toml_value
from perdure.protocol.config.rules import ConfigurationError
from perdure.protocol.settings import Settings

DEFAULTS = {
    "ft": [False, False, False, "random", None, 0],
    "nvrx_straggler": [False, 300.0, True, True, 5, 0.7, 0.7, False, True, 1, "megatron.bridge.NVRxStragglerDetection"],
    "rerun_state_machine": ["disabled", True, False, 10.0, 0, "transient_error"],
    "inprocess_restart": [False, None, 1.0, 1.0, 1.0, 30.0, 60.0, 90.0, 60.0, 120.0, 120.0,
                          1.0, 1.0, "node", None, True, None, None],
    "train": [False, signal.SIGTERM, False, None, None],
    "checkpoint": [None, None, -1, None, None, "torch_dist", False, None, None, None, "fully_parallel", False, None, 2],
}  # fmt: skip
"""The defaults of Bridge 0.3.1, in the order of TABLES."""


def bridge_defaults(enabled):
    config = {table: dict(zip(TABLES[table], values, strict=True)) for table, values in DEFAULTS.items()}
    config["ft"]["enable_ft_package"] = enabled
    config["nvrx_straggler"]["enabled"] = config["inprocess_restart"]["enabled"] = enabled
    return config


def lines(fields):
    return "".join(f"{name} = {toml_value('none' if value is None else value)}\n" for name, value in fields.items())


def read(folder, toml, environ=None, words=""):
    (folder / "perdure.toml").write_text(toml)
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    return load(parser.parse_args(words.split()), environ or {}, folder)


@pytest.mark.parametrize("enabled", [True, False])
def test_the_values_of_a_script_are_mapped(enabled):
    mapped = map_bridge(bridge_defaults(enabled))
    assert mapped.wrong == []
    assert (mapped.values["exit_signal"], mapped.values["most_recent_k"]) == ("SIGTERM", None)
    assert str(mapped.fields["straggler_detection"]) == "nvrx_straggler.enabled"
    assert ("soft_timeout" in mapped.values) == enabled == ("inprocess_restart.soft_timeout" not in mapped.ignored)


def test_all_defaults_can_be_pasted_with_or_without_tables(tmp_path):
    config = bridge_defaults(True)
    expected = Settings(rerun_mode="disabled", exit_signal_handler=False)
    in_tables = read(tmp_path, "".join(f"[{table}]\n{lines(fields)}" for table, fields in config.items()))
    flat = read(tmp_path, lines({name: value for fields in config.values() for name, value in fields.items()}))
    assert in_tables.settings == flat.settings == expected
    assert any(line.startswith("ignoring monitor_thread_interval, monitor_process_") for line in flat.warnings)
    assert read(tmp_path, "", flat.variables()).settings == expected

    off = read(tmp_path, "".join(f"[{table}]\n{lines(fields)}" for table, fields in bridge_defaults(False).items()))
    assert off.settings == replace(expected, straggler_detection=False, restart_mode="process")


LOCAL = 'non_persistent_local_ckpt_dir = "/l"\nnon_persistent_save_interval = 5\nnon_persistent_ckpt_type = "local"\n'


@pytest.mark.parametrize(
    ("toml", "name", "value"),
    [
        ("stop_if_detected = true", "on_straggler", "stop"),
        ('stop_if_detected = false\non_straggler = "swap"', "on_straggler", "swap"),
        ("[nvrx_straggler]\nreport_time_interval = 20.0", "straggler_report_time_interval", 20.0),
        ("enable_logging = false\nreport_time_interval = 20", "straggler_report_time_interval", 20.0),
        ("report_time_interval = 20\nnum_gpu_perf_scores_to_print = 0", "straggler_report_time_interval", 20.0),
        ("num_gpu_perf_scores_to_print = 0", "num_gpu_perf_scores_to_print", 0),
        ("[nvrx-straggler]\nenabled = false\nstop_if_detected = true", "on_straggler", "log"),
        ("[ft]\nenable_ft_package = false\nsimulate_fault = true", "simulate_fault", False),
        ("[ft]\nenable_ft_package = false\nsoft_timeout = 30", "soft_timeout", 30.0),
        ("[ft]\nsimulate_fault = true\nsimulated_fault_rank = 1", "simulated_fault_rank", 1),
        ("[ft]\nsimulate_fault = false\nsimulated_fault_rank = 1", "simulated_fault_rank", None),
        ("[rerun_state_machine]\ncheck_for_spiky_loss = true\nspiky_loss_factor = 7.5", "spiky_loss_factor", 7.5),
        ("[train]\nexit_signal = 10", "exit_signal", "SIGUSR1"),
        ('[checkpoint]\nsave = "/c"\nload = "/c/"\nsave_interval = 0\nsave_optim = true', "save_interval", None),
        (f"[checkpoint]\n{LOCAL}replication = true", "replication", 1),
        (f"replication_factor = 3\nreplication_jump = 8\n{LOCAL}replication = true", "replication", 2),
        (f"{LOCAL}replication = false\nreplication_factor = 3", "replication", 0),
    ],
)
def test_a_field_is_mapped(tmp_path, toml, name, value):
    assert getattr(read(tmp_path, toml).settings, name) == value


@pytest.mark.parametrize(
    ("toml", "rule"),
    [
        ('ckpt_format = "fsdp_dtensor"', "ckpt_format must be torch_dist"),
        ('save = "/a"\nload = "/b"', "load must equal save"),
        ('non_persistent_ckpt_type = "global"', "must be local or off"),
        ('non_persistent_ckpt_type = "local"', "must be local if non_persistent_local_ckpt_dir is set"),
        ("error_injection_rate = 1000", "perdure chaos"),
        ("[checkpoint]\nsave_optim = false", "only in the training script"),
        ("[train]\ntrain_iters = 10", "unknown setting train_iters"),
        ("enabled = false", "must name the feature"),
        ("soft_timeout = 5\n[inprocess_restart]\nsoft_timeout = 6", "soft_timeout must have one value"),
        ('on_straggler = "log"\nstop_if_detected = true', "on_straggler must have one value"),
        (f"{LOCAL}replication = 1\nreplication_factor = 3", "replication must have one value"),
        ("[checkpoint]\nsave_interval = 5", "save_interval needs save"),
        ("[fault_tolerance]\nsimulate_fault = true", "delete the line [fault_tolerance]"),
        ("[nvrx_stragglers]\nenabled = true", "did you mean [nvrx_straggler]?"),
    ],
)
def test_a_misleading_field_is_refused(tmp_path, toml, rule):
    with pytest.raises(ConfigurationError) as caught:
        read(tmp_path, toml)
    (violation,) = caught.value.violations
    assert rule in str(violation)


def test_a_field_that_is_switched_off_in_the_file_returns_with_its_switch(tmp_path):
    toml = "[ft]\nsimulate_fault = false\nsimulated_fault_rank = 1"
    assert read(tmp_path, toml, words="--simulate-fault").settings.simulated_fault_rank == 1


def test_ckpt_format_is_accepted_from_every_source(tmp_path):
    given = 'ckpt_format = "torch_dist"', {"PERDURE_CKPT_FORMAT": "torch_dist"}, "--ckpt-format=torch_dist"
    found = read(tmp_path, *given)
    assert (found.settings, found.warnings) == (Settings(), ())
    with pytest.raises(ConfigurationError, match="write --ckpt-format=torch_dist"):
        read(tmp_path, "", words="--ckpt-format=zarr")
