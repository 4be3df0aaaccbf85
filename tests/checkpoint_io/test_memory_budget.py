"""The manual's configuration for a large job is valid, and its figures and the README's follow from the code."""

import argparse
import re
from dataclasses import replace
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
GB = 10**9
NODE_GB = 8 * 10
TIGHT = TierNeed(tier_bytes(NODE_GB * GB, 1, TIGHT_TIER_COPIES), buffers=NODE_GB * GB)
AMPLE = TierNeed(tier_bytes(NODE_GB * GB, 1), buffers=2 * NODE_GB * GB)


def test_the_recommended_configuration_needs_what_the_manual_says(tmp_path):
    page = PAGE.read_text()
    (toml,) = re.findall(r"```toml\n(.*?)```", page, re.S)
    (tmp_path / "perdure.toml").write_text(toml)
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    settings = load(parser.parse_args([]), {}, tmp_path).settings

    assert settings.replication == 1
    assert TIER_COPIES == LOCAL_KEPT + 1
    assert f"{LOADER_BYTES >> 30} GiB of `{SHARED_MEMORY}`" in page

    local_gb = (1 + settings.replication) * NODE_GB * DAY_S / (5 * 60)
    assert f"every 5 minutes writes {local_gb / 1000:.0f} TB" in page


def fits(monkeypatch, need, *, host_gb, shared_gb):
    """Apply the ranks' own rule to an idle node."""
    space = SimpleNamespace(f_frsize=1, f_blocks=int(shared_gb * GB), f_bavail=int(shared_gb * GB))
    monkeypatch.setattr(memory_budget, "os", SimpleNamespace(statvfs=lambda path: space))
    monkeypatch.setattr(memory_budget, "room", lambda: AvailableMemory(host_gb * GB, "the machine", host_gb * GB))
    return need.shortage() is None


def assert_least(monkeypatch, need, *, times, host_gb, shared_gb, node_gb=NODE_GB):
    assert need.tier + need.buffers + need.reserved == times * node_gb * GB
    assert fits(monkeypatch, need, host_gb=host_gb, shared_gb=shared_gb)
    assert not fits(monkeypatch, need, host_gb=host_gb - 1, shared_gb=shared_gb)
    assert not fits(monkeypatch, need, host_gb=host_gb, shared_gb=shared_gb - 1)


def test_the_readmes_figures_are_the_least_that_get_the_tier(monkeypatch):
    readme = " ".join((PAGE.parents[1] / "README.md").read_text().split())
    pattern = (
        r"(\d+) times a node's state.*? 8 ranks of 5.5 GB, .*?(\d+) GB of host memory.*?(\d+) GB are in `/dev/shm`"
    )
    times, host_gb, shared_gb = map(int, re.search(pattern, readme).groups())
    node_gb = 44
    need = TierNeed(tier_bytes(node_gb * GB, 1, TIGHT_TIER_COPIES), buffers=node_gb * GB)
    assert_least(monkeypatch, need, times=times, host_gb=host_gb, shared_gb=shared_gb, node_gb=node_gb)

    host_gb += int(re.search(r"can add (\d+) GB", readme)[1])
    need = replace(need, reserved=node_gb * GB)
    assert_least(monkeypatch, need, times=times + 1, host_gb=host_gb, shared_gb=shared_gb, node_gb=node_gb)


@pytest.mark.parametrize(
    ("name", "need"),
    [
        ("Tight", TIGHT),
        ("Ample", AMPLE),
        ("Tight, with Megatron's copy", replace(TIGHT, reserved=NODE_GB * GB)),
        ("Ample, with Megatron's copy", replace(AMPLE, reserved=NODE_GB * GB)),
    ],
)
def test_the_manuals_figures_are_the_least_that_get_each_tier(monkeypatch, name, need):
    (row,) = re.findall(rf"^\| {name} \|.*", PAGE.read_text(), re.M)
    times, host_gb, shared_gb, default_gb = map(int, re.findall(r"\d+", row))
    assert_least(monkeypatch, need, times=times, host_gb=host_gb, shared_gb=shared_gb)
    assert fits(monkeypatch, need, host_gb=default_gb, shared_gb=default_gb / 2)
    assert not fits(monkeypatch, need, host_gb=default_gb - 1, shared_gb=(default_gb - 1) / 2)
