"""Keeps the import paths of earlier releases working, and provides short names for modules.

An alias is the same module object as its target, so `except`, `isinstance` and patches work through either name. An
alias of a package also covers that package's submodules.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType

MOVED = {
    "bin.checkpoints_command": "bin.checkpoints.checkpoints_command",
    "bin.controller_command": "bin.launch.controller_command",
    "bin.run_command": "bin.launch.run_command",
    "bin.slurm_command": "bin.launch.slurm_command",
    "checkpoint_io.checkpointer": "checkpoint_io.api.checkpointer",
    "checkpoint_io.drop_in": "checkpoint_io.api.drop_in",
    "checkpoint_io.foreign": "checkpoint_io.api.foreign",
    "checkpoint_io.formats": "checkpoint_io.format.sidecar",
    "checkpoint_io.nvrx_local": "integrations.nvrx.local_checkpoints",
    "checkpoint_io.published": "checkpoint_io.api.load",
    "checkpoint_io.sources": "checkpoint_io.restore.locate",
    "huggingface": "integrations.huggingface",
    "inprocess": "integrations.nvrx.inprocess",
    "lightning": "integrations.lightning",
    "megatron": "integrations.megatron",
    "protocol.chaos": "protocol.control.chaos",
    "protocol.endpoint": "protocol.run_files.endpoint",
    "protocol.keys": "protocol.run_files.keys",
    "protocol.knobs": "protocol.config.knobs",
    "protocol.section_limits": "protocol.config.section_limits",
    "protocol.settings_rules": "protocol.config.rules",
    "protocol.verdict": "protocol.run_files.verdict",
    "torchtitan": "integrations.torchtitan",
    "worker_runtime.entry": "worker_runtime.rank.entry",
    "worker_runtime.interrupt": "worker_runtime.rank.interrupt",
    "worker_runtime.results.replay": "worker_runtime.results.step_snapshot",
    "worker_runtime.round": "worker_runtime.rank.round",
    "worker_runtime.supervision": "worker_runtime.rank.supervision",
    "worker_runtime.trainers.nvrx": "integrations.nvrx.fault_tolerance",
    "worker_runtime.trainers.rerun_state_machine": "integrations.megatron.rerun_state_machine",
}
"""The current module for each alias. Both names are relative to `perdure`."""


class AliasImporter:
    """The `sys.meta_path` finder and loader for the aliases in `MOVED`."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name.startswith("perdure."):
            inner = name.removeprefix("perdure.")
            for alias, current in MOVED.items():
                if inner == alias or inner.startswith(f"{alias}."):
                    current_name = f"perdure.{current}{inner.removeprefix(alias)}"
                    return ModuleSpec(name, self, loader_state=current_name)  # pyright: ignore[reportArgumentType]
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def get_code(self, name: str) -> CodeType:
        """Return the code that `python -m` runs for an alias."""
        spec = self.find_spec(name)
        assert spec is not None
        return compile(f"import runpy; runpy.run_module({spec.loader_state!r}, run_name='__main__')", name, "exec")

    def exec_module(self, module: ModuleType) -> None:
        # The import system returns whatever `sys.modules` holds under the name after this call.
        assert module.__spec__ is not None
        sys.modules[module.__name__] = import_module(module.__spec__.loader_state)
