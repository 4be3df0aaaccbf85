"""The settings that Megatron's configuration gives the job, and those that it takes over from the launcher."""

from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from perdure.integrations.megatron.settings import (
    WHOLE_BLOCKS,
    _adopt_launchers_settings,
    adopt_job_settings,
    script_settings,
)
from perdure.protocol.host.private_tier import private_directory
from perdure.protocol.settings import Settings
from perdure.worker_runtime.training import job_requests


def settings_of(checkpoint=None, **enabled):
    """Return the script's settings for further fields of `checkpoint`, and the fields of the `enabled` blocks."""
    usual = {"save": "/run", "async_save": False, "non_persistent_ckpt_type": None}
    blocks = dict.fromkeys(WHOLE_BLOCKS)
    blocks["checkpoint"] = SimpleNamespace(**usual | (checkpoint or {}))
    blocks["train"] = SimpleNamespace(exit_signal_handler=False)
    blocks["rerun_state_machine"] = SimpleNamespace(check_for_spiky_loss=False)
    for name, fields in enabled.items():
        blocks[name] = SimpleNamespace(**{WHOLE_BLOCKS[name]: True}, **fields) if isinstance(fields, dict) else fields
    return script_settings(blocks)


@pytest.mark.parametrize(("replication", "replicas"), [(True, 2), (False, 0)])
def test_the_replication_factor_includes_the_original(replication, replicas):
    local = {"non_persistent_local_ckpt_dir": "local", "non_persistent_save_interval": 3}
    copies = {"non_persistent_ckpt_type": "local", "replication": replication, "replication_factor": 3}
    settings = settings_of(local | copies)
    assert settings["replication"] == replicas
    assert settings["on_partial_checkpoint"] == "start_over"
    assert local.items() <= settings.items()


def test_learned_timeouts_are_stored_beside_the_checkpoints():
    ft = {"calc_ft_timeouts": True, "simulate_fault": True}
    settings = settings_of(ft=ft)
    assert settings["ft"] == {"enable_ft_package": True, **ft}
    assert settings["ft_state_dir"] == "/run/perdure"


@pytest.mark.parametrize(("report_s", "heartbeat_s"), [(4.0, 1.0), (300.0, None)])
def test_frequent_straggler_reports_shorten_the_heartbeat_interval(report_s, heartbeat_s):
    straggler = {"report_time_interval": report_s, "stop_if_detected": True}
    settings = settings_of(nvrx_straggler=straggler)
    assert settings["nvrx_straggler"] == {"enabled": True, **straggler}
    assert settings.get("heartbeat_interval") == heartbeat_s


@dataclass
class FaultTolerance:
    enable_ft_package: bool = False
    calc_ft_timeouts: bool = False
    simulate_fault: bool = False


@dataclass
class Stragglers:
    enabled: bool = True
    report_time_interval: float = 300.0
    profiling_interval: int = 1
    logger_name: str = "bridge"


@pytest.mark.parametrize(
    ("blocks", "ignored"),
    [
        ({"ft": FaultTolerance(), "nvrx_straggler": Stragglers()}, ()),
        (
            {"nvrx_straggler": Stragglers(profiling_interval=2, logger_name="mine")},
            ("nvrx_straggler.profiling_interval",),
        ),
        ({"ft": FaultTolerance(simulate_fault=True)}, ("ft.simulate_fault",)),
        (
            {"inprocess_restart": {"monitor_thread_interval": 2.0, "monitor_process_interval": 1.0}},
            ("inprocess_restart.monitor_thread_interval",),
        ),
    ],
    ids=["defaults", "changed", "in_a_disabled_block", "megatron_lm"],
)
def test_a_field_without_effect_is_reported_only_if_the_script_has_set_it(monkeypatch, blocks, ignored):
    sent = []
    monkeypatch.setattr(job_requests, "_send_if_supervised", sent.append)
    job_requests.configure(settings_of(**blocks))
    assert sent[0].ignored == ignored
    assert "simulate_fault" not in sent[0].values


def test_the_soft_timeout_leaves_the_step_section_alone():
    settings = settings_of(ft={"calc_ft_timeouts": False}, inprocess_restart={"soft_timeout": 60.0})
    assert "rank_section_timeouts" not in settings


def test_a_bucket_is_refused_before_it_reaches_megatron():
    checkpoint = SimpleNamespace(save="/own", load=None)
    with pytest.raises(ValueError, match="need a directory"):
        _adopt_launchers_settings({"checkpoint": checkpoint}, SimpleNamespace(settings=Settings(save="s3://b/run")))
    assert (checkpoint.save, checkpoint.load) == ("/own", None)


def test_an_overruled_field_is_not_attributed_to_the_launcher_alone(monkeypatch):
    lines = []
    monkeypatch.setattr("perdure.integrations.megatron.settings.report_warning", lines.append)
    round = SimpleNamespace(settings=Settings(save_interval=6), rank=0)
    _adopt_launchers_settings({"checkpoint": SimpleNamespace(save_interval=5), "train": None}, round)
    (line,) = lines
    assert "the job has save_interval = 6 (from the launcher or `perdure set`)" in line


def test_the_implied_tier_leaves_megatrons_own_non_persistent_saves_alone():
    checkpoint = SimpleNamespace(
        save="/own", load=None, non_persistent_ckpt_type="global", non_persistent_save_interval=5
    )
    tier = {"non_persistent_local_ckpt_dir": private_directory(0, "/own"), "non_persistent_save_interval": "auto"}
    settings = Settings(save="/own", **tier)
    blocks = {"checkpoint": checkpoint, "train": None, "rerun_state_machine": SimpleNamespace()}
    adopt_job_settings(blocks, SimpleNamespace(settings=settings, rank=0))
    assert (checkpoint.non_persistent_ckpt_type, checkpoint.non_persistent_save_interval) == ("global", 5)
