"""Keeps the import paths of earlier releases working.

An alias is the same module object as its target, so `except`, `isinstance` and patches work through either name. An
alias of a package also covers that package's submodules.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType

MOVED = {
    "bin": "cli",
    "checkpoint_io.bundle": "checkpoint_io.format.bundle",
    "checkpoint_io.catalog": "checkpoint_io.directory.catalog",
    "checkpoint_io.checkpointer": "checkpoint_io.api.checkpointer",
    "checkpoint_io.depot": "checkpoint_io.daemon",
    "checkpoint_io.directory.commit_files": "checkpoint_io.storage.commits.interface",
    "checkpoint_io.directory.publish": "checkpoint_io.directory.commit",
    "checkpoint_io.drop_in": "checkpoint_io.api.drop_in",
    "checkpoint_io.flatten": "checkpoint_io.state.flatten",
    "checkpoint_io.folder": "checkpoint_io.directory",
    "checkpoint_io.foreign": "checkpoint_io.api.foreign",
    "checkpoint_io.formats": "checkpoint_io.format.sidecar",
    "checkpoint_io.names": "checkpoint_io.format.names",
    "checkpoint_io.nvrx_local": "integrations.nvrx.local_checkpoints",
    "checkpoint_io.prune": "checkpoint_io.directory.prune",
    "checkpoint_io.publish": "checkpoint_io.directory.commit",
    "checkpoint_io.published": "checkpoint_io.api.load",
    "checkpoint_io.saver": "checkpoint_io.saving.saver",
    "checkpoint_io.sources": "checkpoint_io.restore.locate",
    "checkpoint_io.verify": "checkpoint_io.directory.verify",
    "cli.chaos_command": "cli.control.chaos_command",
    "cli.checkpoint_copy": "cli.checkpoints.copying",
    "cli.checkpoint_list": "cli.checkpoints.listing",
    "cli.checkpoint_prune": "cli.checkpoints.pruning",
    "cli.checkpoint_verify": "cli.checkpoints.verifying",
    "cli.checkpoints_command": "cli.checkpoints.checkpoints_command",
    "cli.controller_command": "cli.launch.controller_command",
    "cli.doctor_command": "cli.doctor.doctor_command",
    "cli.drain_command": "cli.control.drain_command",
    "cli.grow_command": "cli.control.grow_command",
    "cli.launcher": "cli.launch.launcher",
    "cli.live_job": "cli.control.live_job",
    "cli.reload_command": "cli.control.reload_command",
    "cli.run_command": "cli.launch.run_command",
    "cli.slurm_command": "cli.launch.slurm_command",
    "cli.stop_command": "cli.control.stop_command",
    "cli.torchrun_options": "cli.launch.torchrun_options",
    "controller.journal_format": "controller.journal.format",
    "controller.logbook": "controller.log.logbook",
    "controller.narrative": "controller.history.reader",
    "controller.narrative_json": "controller.views.json_lines",
    "controller.narrative_text": "controller.views.details",
    "controller.run_directory": "controller.journal.run_directory",
    "controller.story": "controller.views",
    "controller.story.checkpoints": "controller.views.details",
    "controller.story.story": "controller.history.reader",
    "controller.story.text": "controller.views.details",
    "integrations.common": "worker_runtime.training.boundary",
    "integrations.loop": "worker_runtime.training.loop",
    "integrations.megatron.checkpoints.option": "integrations.megatron.checkpoints.writer_choice",
    "integrations.pytorch": "worker_runtime.training.state",
    "protocol.chaos": "protocol.control.chaos",
    "protocol.endpoint": "protocol.run_files.endpoint",
    "protocol.keys": "protocol.run_files.keys",
    "protocol.knobs": "protocol.config.knobs",
    "protocol.operator_request": "protocol.control.operator_request",
    "protocol.section_limits": "protocol.config.section_limits",
    "protocol.settings_rules": "protocol.config.rules",
    "protocol.verdict": "protocol.run_files.verdict",
    "worker_runtime.entry": "worker_runtime.rank.entry",
    "worker_runtime.interrupt": "worker_runtime.rank.interrupts.interrupt",
    "worker_runtime.rank.chaos": "worker_runtime.rank.commands.chaos",
    "worker_runtime.rank.interrupt": "worker_runtime.rank.interrupts.interrupt",
    "worker_runtime.rank.progress": "worker_runtime.rank.heartbeats.progress",
    "worker_runtime.rank.supervision": "worker_runtime.rank.link.supervision",
    "worker_runtime.results.replay": "worker_runtime.results.rerun_inputs",
    "worker_runtime.results.step_snapshot": "worker_runtime.results.rerun_inputs",
    "worker_runtime.round": "worker_runtime.rank.round",
    "worker_runtime.supervision": "worker_runtime.rank.link.supervision",
    "worker_runtime.trainers": "worker_runtime.training",
    "worker_runtime.training.nvrx": "integrations.nvrx.fault_tolerance",
    "worker_runtime.training.rerun_state_machine": "integrations.megatron.rerun_state_machine",
    "worker_runtime.training.state.loader": "worker_runtime.training.data.loader",
}
"""The current module for each alias. Both names are relative to `perdure`.

If an alias's package has moved too, the key has that package's current name, which `from package import module` uses.
"""

SUBMODULES = {"inprocess": "integrations.nvrx.inprocess", "megatron": "integrations.megatron"}
"""Real packages whose submodules are aliases."""


class AliasImporter:
    """The `sys.meta_path` finder and loader for the aliases in `MOVED`."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name.startswith("perdure."):
            inner = name.removeprefix("perdure.")
            for alias, current in sorted((MOVED | SUBMODULES).items(), reverse=True):  # a submodule before its package
                if (inner == alias and alias in MOVED) or inner.startswith(f"{alias}."):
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
