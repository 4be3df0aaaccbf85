"""Connects the rehearsal to each framework that the script imports, through that framework's `RehearsalAdapter`."""

from collections.abc import Callable
from functools import partial
from pkgutil import resolve_name
from typing import Any

from ...protocol.frameworks import FRAMEWORKS
from ...protocol.patching.patches import Call, Patches
from ...protocol.rehearsal import CheckpointRedirect, RehearsalAdapter


class RehearsedFrameworks:
    """The frameworks of one process.

    Attributes:
        trained_objects: Returns the objects that a framework trains in this round. None if no framework trains.
        batch: The arguments of the framework's latest forward pass.
    """

    def __init__(self, paths: CheckpointRedirect, time_save: Callable[[Callable[[], Any]], Any]) -> None:
        """time_save: runs a framework's own saves."""
        self.trained_objects: Callable[[], dict[str, Any]] | None = None
        self.batch: Any = None
        self._paths = paths
        self._time_save = time_save

    @property
    def is_training(self) -> bool:
        """Whether a framework has begun to train in this round."""
        return self.trained_objects is not None

    def install(self, patches: Patches) -> None:
        """Attach each adapter as soon as its framework is imported."""
        for spec in FRAMEWORKS.values():
            for module, class_name in spec.rehearsal_adapters.items():
                adapter = f"perdure.integrations.{spec.name}.rehearsal:{class_name}"
                patches.when_imported(module, partial(self._attach, patches, adapter))

    def end_round(self) -> None:
        """Drop the references to the round's objects, which would look like a leak of the script."""
        self.trained_objects = None
        self.batch = None

    def _attach(self, patches: Patches, adapter_name: str, module: Any) -> None:
        adapter: RehearsalAdapter = resolve_name(adapter_name)(module, self._paths)
        adapter.install(patches)
        training = adapter.training
        patches.intercept(training.owner, training.name, partial(self._begin_training, adapter))
        if adapter.forward is not None:
            patches.intercept(adapter.forward.owner, adapter.forward.name, self._note_batch)
        if adapter.own_save is not None:
            patches.wrap(adapter.own_save.owner, adapter.own_save.name, self._run_save)

    def _begin_training(self, adapter: RehearsalAdapter, call: Call) -> None:
        adapter.redirect(call)
        self.trained_objects = partial(adapter.trained_objects, call)

    def _note_batch(self, call: Call) -> None:
        self.batch = [*call.args, call.kwargs]

    def _run_save(self, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        return self._time_save(partial(original, *args, **kwargs))
