"""The manual's configuration for a large job is valid, and its figures for the memory follow from the code."""

import argparse
import math
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from perdure.checkpoint_io import memory_budget
from perdure.checkpoint_io.memory_budget import (
    LOADER_BYTES,
    SHARED_MEMORY,
    TIER_COPIES,
    TIGHT_TIER_COPIES,
    TierNeed,
    tier_bytes,
)
from perdure.checkpoint_io.saving.interval import DAY_S
from perdure.cli.configuration import add_arguments, load
from perdure.controller.core.saves.retention import LOCAL_KEPT
from perdure.protocol.host.memory import AvailableMemory

PAGE = Path(__file__).parents[2] / "docs" / "checkpoints.md"
GUIDE = PAGE.with_name("faults.md").read_text().partition("## Host memory")[2].partition("\n#")[0]
GB = 10**9
NODE_GB = 8 * 10
HOST_GB = 2000
PARAMETERS = {"Llama 3 70B": 70e9, "Llama 3.1 405B": 405e9}


def test_the_recommended_configuration_needs_what_the_manual_says(tmp_path):
    page = PAGE.read_text()
    (toml,) = re.findall(r"```toml\n(.*?)```", page, re.S)
    (tmp_path / "perdure.toml").write_text(toml)
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    settings = load(parser.parse_args([]), {}, tmp_path).settings

    assert settings.replication == 1
    assert TIER_COPIES == LOCAL_KEPT + 1

    local_gb = (1 + settings.replication) * NODE_GB * DAY_S / (5 * 60)
    assert f"every 5 minutes writes {local_gb / 1000:.0f} TB" in page


def fits(monkeypatch, need, *, host_gb, shared_gb):
    """Apply the ranks' own rule to a node of HOST_GB, on which the training leaves `host_gb`."""
    space = SimpleNamespace(f_frsize=1, f_blocks=int(shared_gb * GB), f_bavail=int(shared_gb * GB))
    monkeypatch.setattr(memory_budget, "os", SimpleNamespace(statvfs=lambda path: space))
    monkeypatch.setattr(memory_budget, "room", lambda: AvailableMemory(host_gb * GB, "the machine", HOST_GB * GB))
    return need.shortage() is None


def assert_least(monkeypatch, need, *, host_gb, shared_gb):
    assert fits(monkeypatch, need, host_gb=host_gb, shared_gb=shared_gb)
    assert not fits(monkeypatch, need, host_gb=host_gb - 1, shared_gb=shared_gb)
    assert not fits(monkeypatch, need, host_gb=host_gb, shared_gb=shared_gb - 1)


def tight_need(state, *, reserved=0):
    return TierNeed(tier_bytes(state, 1, TIGHT_TIER_COPIES), buffers=state, reserved=reserved)


@pytest.mark.parametrize("has_megatrons_copy", [False, True])
@pytest.mark.parametrize("is_ample", [False, True])
def test_the_formulas_give_the_least_that_gets_each_tier(monkeypatch, is_ample, has_megatrons_copy):
    state = NODE_GB * GB
    reserved = state if has_megatrons_copy else 0
    if is_ample:
        text = PAGE.read_text()
        need = TierNeed(tier_bytes(state, 1), buffers=2 * state, reserved=reserved)
    else:
        text = GUIDE
        need = tight_need(state, reserved=reserved)
    host_times, shared_times = map(int, re.findall(r"(\d+) . state", text))
    assert "state + a tenth of the node's memory" in GUIDE
    assert re.search(rf"^{SHARED_MEMORY} .* state \+ {LOADER_BYTES >> 30} GiB$", GUIDE, re.M)
    host_gb = (host_times + has_megatrons_copy) * NODE_GB + HOST_GB // 10
    shared_gb = math.ceil(shared_times * NODE_GB + LOADER_BYTES / GB)
    assert_least(monkeypatch, need, host_gb=host_gb, shared_gb=shared_gb)


@pytest.mark.parametrize("recipe", PARAMETERS)
def test_a_recipes_figures_are_the_least_that_get_the_tier(monkeypatch, recipe):
    assert f"nodes with 8 H100 and {HOST_GB:,} GB" in GUIDE
    (row,) = re.findall(rf"^\| {recipe} \|(.*)", GUIDE, re.M)
    gpus, state_gb, host_gb, shared_gb, with_copy_gb = map(int, re.findall(r"\d+", row.replace(",", "")))
    state_bytes = int(re.search(r"= (\d+) bytes . parameters . nodes", GUIDE)[1])
    state = int(state_bytes * PARAMETERS[recipe] / (gpus / 8))
    assert state_gb == round(state / GB)
    assert_least(monkeypatch, tight_need(state), host_gb=host_gb, shared_gb=shared_gb)
    assert_least(monkeypatch, tight_need(state, reserved=state), host_gb=with_copy_gb, shared_gb=shared_gb)
