"""The manual's configuration for a large job is valid, and its figures follow from the code."""

import argparse
import inspect
import re
from pathlib import Path

from perdure.checkpoint_io.memory_budget import LOADER_BYTES, SHARED_MEMORY, TIER_COPIES, tier_bytes
from perdure.checkpoint_io.saving.interval import DAY_S
from perdure.checkpoint_io.saving.staging import Staging
from perdure.cli.configuration import add_arguments, load
from perdure.controller.core.saves.retention import LOCAL_KEPT

PAGE = Path(__file__).parents[2] / "docs" / "checkpoints.md"
NODE_GB = 8 * 10


def test_the_recommended_configuration_needs_what_the_manual_says(tmp_path):
    page = PAGE.read_text()
    (toml,) = re.findall(r"```toml\n(.*?)```", page, re.S)
    (tmp_path / "perdure.toml").write_text(toml)
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    settings = load(parser.parse_args([]), {}, tmp_path).settings

    staging_gb = inspect.signature(Staging).parameters["buffers"].default * NODE_GB
    tier_gb = tier_bytes(NODE_GB, settings.replication)
    assert TIER_COPIES == LOCAL_KEPT + 1
    assert f"{staging_gb + tier_gb} GB: {staging_gb} GB of staging buffers, and {tier_gb} GB in" in page
    assert f"{(staging_gb + tier_gb) // NODE_GB} times" in page
    assert f"{LOADER_BYTES >> 30} GiB of `{SHARED_MEMORY}`" in page

    local_gb = (1 + settings.replication) * NODE_GB * DAY_S / (5 * 60)
    assert f"every 5 minutes writes {local_gb / 1000:.0f} TB" in page
