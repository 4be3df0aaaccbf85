"""Keeps perdure's keys out of uploads to the Hugging Face Hub.

`Trainer.push_to_hub` uploads all of `output_dir`, which may contain `save` or the run directory. The Hub reads no
.gitignore below the uploaded directory, but every upload of a directory leaves out the patterns in one list.
"""

import glob
import os
from functools import cache
from pathlib import Path
from types import ModuleType

from ...protocol.patching.patches import PERMANENT


@cache
def keep_keys_from_hub() -> None:
    """Extend that list for the rest of this process's life. This does not import huggingface_hub."""
    PERMANENT.when_imported("huggingface_hub.hf_api", _ignore_keys)


def _ignore_keys(hf_api: ModuleType) -> None:
    run_dir = glob.escape(Path(os.environ.get("PERDURE_RUN_DIR", "")).name)
    # The patterns are relative to the uploaded directory, where the user may have another keys.json.
    patterns = ("*.perdure-key-*", "*perdure-runs/*/keys.json", f"{run_dir}/keys.json", f"*/{run_dir}/keys.json")
    getattr(hf_api, "DEFAULT_IGNORE_PATTERNS", []).extend(patterns)
