"""Calls torchtitan's `main`, and then exports the finished model."""

from pathlib import Path

import framework_kit as kit
import torchtitan_recipe  # noqa: F401
from torchtitan.train import main

import perdure.torchtitan


def train_and_export():
    main()
    Path("exported").touch()


if kit.OPTIONS["is_decorated"]:
    perdure.torchtitan.resilient(train_and_export)()
else:
    train_and_export()
