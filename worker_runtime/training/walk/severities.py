"""Judges how serious it is that a value cannot be saved, and words the reason and the fix."""

from typing import Any

from ....checkpoint_io.state.objects.nodes import MISSING, Form, Node, Part, description
from .encoding import Obstacle, Purpose, Unencodable
from .record import Aspect, Severity, UnsavedChange

REPEAT = "repeat the change before the restore if the job resumes from a later step (see docs/state.md)"
SAVE_IT = "give its owner state_dict and load_state_dict, and pass that owner as an entry of the state"
RESTART_WORKERS = "make such a change only at the end of an epoch, and without persistent_workers"

_QUIET = (Obstacle.SAVED, Obstacle.LOCAL)


def lost_slot(node: Node, key: Any, value: Any, purpose: Purpose, error: Unencodable) -> UnsavedChange:
    severity = _slot_severity(value, purpose, error.obstacle)
    now = description(value)
    why, fix = _explanation(f"is now {now}", value, error)
    was = description(node.built.get(key, MISSING))
    is_quiet = error.obstacle in _QUIET and severity is not Severity.STRUCTURE
    return UnsavedChange(node.path, Aspect.SLOT, key, node.name_of(key), why, fix, severity.value, was, now, is_quiet)


def lost_contents(node: Node, error: Unencodable, *, is_cache: bool) -> UnsavedChange:
    severity = _contents_severity(node, error.obstacle, is_cache=is_cache)
    why, fix = _explanation("has other contents", node.value, error)
    aspect = Aspect.CONTENTS
    if error.obstacle is Obstacle.SAVED:
        aspect = Aspect.LEFT_TO_LOAD
    now = description(node.value)
    is_quiet = error.obstacle in _QUIET
    return UnsavedChange(node.path, aspect, None, node.path, why, fix, severity.value, node.description, now, is_quiet)


def lost_position(name: str, part: Part) -> UnsavedChange:
    severity = Severity.STRUCTURE
    if part is Part.OTHER:
        severity = Severity.WARNING
    why = "is an iterator, whose position cannot be saved"
    fix = "select the item by a counter in an attribute, or pass the data as a further loader"
    return UnsavedChange(name, Aspect.POSITION, None, name, why, fix, severity.value)


def _contents_severity(node: Node, obstacle: Obstacle, *, is_cache: bool) -> Severity:
    if node.is_structure:
        return Severity.STRUCTURE
    if obstacle is Obstacle.LOCAL or is_cache:
        return Severity.WARNING
    if node.form is Form.TENSOR or obstacle is Obstacle.SAVED or node.place.part in (Part.DATA, Part.OPTIMIZER):
        return Severity.COMPUTATION
    return Severity.WARNING


def _slot_severity(value: Any, purpose: Purpose, obstacle: Obstacle) -> Severity:
    """Judge a slot that cannot be saved. What a model puts into an empty place is taken for a cache or a statistic."""
    if obstacle is Obstacle.LOCAL and purpose.is_filling:
        return Severity.WARNING
    if purpose.is_structure and obstacle is not Obstacle.LOCAL:
        return Severity.STRUCTURE
    if purpose.part in (Part.DATA, Part.OPTIMIZER) or obstacle is Obstacle.SAVED:
        return Severity.COMPUTATION
    if purpose.part is Part.MODEL and (callable(value) or not purpose.is_filling):
        return Severity.COMPUTATION
    return Severity.WARNING


def _explanation(subject: str, value: Any, error: Unencodable) -> tuple[str, str]:
    """Return the `why` and the `fix` of an unsaved change."""
    if error.obstacle is Obstacle.SAVED:
        return f"{subject}, and no load_state_dict restores it", SAVE_IT
    if error.obstacle is Obstacle.TOO_LARGE:
        return f"{subject}, and is too large to be saved without a state dict", SAVE_IT
    if str(error) == description(value):
        return f"{subject}, which cannot be saved", REPEAT
    return f"{subject}, with {error} inside, which cannot be saved", REPEAT
