"""Decides whether a restarted unmodified script has resumed: only a load into its model or its optimizer proves that.

A read alone proves nothing, because a script may copy or inspect its checkpoint and then start over. A load alone does
not either, because a script may load pretrained weights at every start. So the state must be from an earlier round:

1. An optimizer's state is, if its step counter has reached the job's first step. Without a counter it is, unless the
   process has opened only weights from before the job.
2. A model's state is, if the process has read a file of an earlier round. The load that follows the opening of weights
   from before the job is taken to load those.
3. If the earlier rounds stepped no optimizer of torch, no load could be seen. Then the process's own read must do.
"""

import functools
from collections.abc import Callable, Sequence
from types import ModuleType
from typing import Any

from ....protocol.patching.patches import Patches
from ....protocol.reports.observation import TrainingSpan
from .checkpoint_files import EarlierCheckpoints
from .step_counter import StepCounter

OPTIONAL_INTERNALS = ("_load_state_dict",)

LOADERS = (
    ("torch.nn.modules.module", "Module", "load_state_dict"),
    ("torch.distributed.checkpoint.state_dict_loader", "", "_load_state_dict"),
    ("transformers.modeling_utils", "PreTrainedModel", "from_pretrained"),
    ("diffusers.models.modeling_utils", "ModelMixin", "from_pretrained"),
)
"""The module, class and name of each function that loads a model. Lightning, DeepSpeed and others call these."""


class ResumeWatch:
    """Calls `on_resumed` when the script has loaded the state of one of the rounds in `spans`."""

    def __init__(self, spans: Sequence[TrainingSpan], steps: StepCounter, on_resumed: Callable[[], None]) -> None:
        self._files = EarlierCheckpoints(spans)
        self._first_span = spans[0]
        self._steps = steps
        self._on_resumed = on_resumed
        self._read_step: int | None = None
        """The estimated step of the earlier round's file that was read last."""
        self._has_opened_pretrained = False
        self._is_pretrained_next = False
        """Whether weights from before the job have been opened since that read, and have not been loaded yet."""
        self._running_loads = 0
        self._has_resumed = False

    def install(self, patches: Patches) -> None:
        for module, owner, name in LOADERS:
            patches.when_imported(module, functools.partial(self._wrap_loader, patches, owner, name))

    def on_read(self, path: str) -> None:
        """Handle a file that the process opens for reading. Raises OSError if it cannot be examined."""
        step = self._files.step_of(path)
        if step is not None:
            self._read_step = step
            self._is_pretrained_next = False
            if not self._first_span.has_steps:
                self._resume(step)
        elif not self._steps.is_training and self._files.is_pretrained(path):
            self._has_opened_pretrained = True
            self._is_pretrained_next = True

    def on_module_unpickled(self) -> None:
        """Handle a whole model in a file, which needs no `load_state_dict`."""
        if self._read_step is not None and not self._is_pretrained_next:
            self._resume(self._read_step)

    def on_optimizer_loaded(self, steps: int) -> None:
        """Handle an optimizer's restored state, which may come from a bucket. steps: its step counter, or 0."""
        if steps:
            if steps >= self._first_span.first_step:
                self._resume(None)
        elif self._read_step is not None or not self._has_opened_pretrained:
            self._resume(self._read_step)

    def _on_model_loaded(self) -> None:
        # A late load counts too, because a script may run steps to warm up before it resumes.
        if self._is_pretrained_next:
            self._is_pretrained_next = False
        elif self._read_step is not None:
            self._resume(self._read_step)

    def _resume(self, estimated_step: int | None) -> None:
        if self._has_resumed:
            return
        self._has_resumed = True
        if estimated_step is not None:
            self._steps.resume_after(estimated_step)
        self._on_resumed()

    def _wrap_loader(self, patches: Patches, owner_name: str, name: str, module: ModuleType) -> None:
        owner: Any = vars(module).get(owner_name, module)
        loader = owner.__dict__.get(name)
        if isinstance(loader, classmethod):
            patches.replace(owner, name, classmethod(self._observed(owner.__dict__[name].__func__)))
        elif loader is not None:
            patches.decorate(owner, name, self._observed)

    def _observed(self, original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def load(*args: Any, **kwargs: Any) -> Any:
            self._running_loads += 1
            try:
                result = original(*args, **kwargs)
            finally:
                self._running_loads -= 1
            if not self._running_loads:  # `from_pretrained` may call `load_state_dict` for each tensor
                self._on_model_loaded()
            return result

        return load
