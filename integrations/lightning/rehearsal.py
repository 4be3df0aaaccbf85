"""What `perdure rehearse` needs to know about Lightning's `Trainer`."""

from typing import Any

from ...protocol.patching.patches import Call, Patches
from ...protocol.rehearsal import CheckpointRedirect, FrameworkFunction, RehearsalAdapter

CKPT_PATH_POSITION = 5
"""The position of `ckpt_path` among the parameters of `Trainer.fit`, of which `self` is the first."""


class LightningRehearsal(RehearsalAdapter):
    """Redirects `default_root_dir`, `ModelCheckpoint` and the saves during `fit`, and ignores `ckpt_path`."""

    def __init__(self, module: Any, paths: CheckpointRedirect) -> None:
        super().__init__(module, paths)
        self.training = FrameworkFunction(module.Trainer, "fit")
        self.forward = FrameworkFunction(module.strategies.Strategy, "training_step")

    def install(self, patches: Patches) -> None:
        package = self._module
        scripts_root = package.Trainer.default_root_dir.fget

        def default_root_dir(trainer: Any) -> str:
            return self._paths.path_to_save(scripts_root(trainer))

        patches.replace(package.Trainer, "default_root_dir", property(default_root_dir))
        patches.intercept(package.Trainer, "save_checkpoint", self._redirect_save)
        patches.wrap(package.callbacks.ModelCheckpoint, "setup", self._set_up_callback)

    def redirect(self, call: Call) -> None:
        trainer = call.args[0]
        trainer.ckpt_path = None
        del call.args[CKPT_PATH_POSITION:]
        call.kwargs.pop("ckpt_path", None)

    def trained_objects(self, call: Call) -> dict[str, Any]:
        trainer = call.args[0]
        return {
            "model": trainer.lightning_module,
            "optimizers": trainer.optimizers,
            "schedulers": [config.scheduler for config in trainer.lr_scheduler_configs],
        }

    def _redirect_save(self, call: Call) -> None:
        trainer = call.args[0]
        if trainer.state.fn == "fit" and not trainer.state.finished:
            call.set(1, "filepath", self._paths.path_to_save(call.get(1, "filepath")))

    def _set_up_callback(self, original: Any, callback: Any, *args: Any, **kwargs: Any) -> None:
        original(callback, *args, **kwargs)  # this resolves the directory, which may be a logger's
        callback.dirpath = self._paths.path_to_save(callback.dirpath)
        original(callback, *args, **kwargs)
