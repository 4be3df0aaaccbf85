"""What the training script has asked of the job; see `policies/script_requests.py`."""

from dataclasses import dataclass, field

from ....protocol.config.knobs import Value


@dataclass(slots=True)
class ScriptState:
    """The script's requests."""

    asked: dict[str, Value] = field(default_factory=dict[str, Value])
    """The latest settings that a rank has sent."""
    changed: dict[str, Value] = field(default_factory=dict[str, Value])
    """The current value of each setting that the script has ever changed. Every directive carries this dict, so it is
    replaced rather than modified."""
    forbids_restart: str = ""
    """Why the job must end instead of restarting; empty if it may restart."""
    framework_step: int = -1
    """The step of the durable checkpoint that the script's framework has last committed or loaded by itself."""
    framework_function: int = -1
    """The index of the resilient function that `framework_step` belongs to."""
