"""Refuses a launch that would report a finished training's model as the result of other options."""

from ...checkpoint_io.restore.plan import StateMismatch
from ...protocol.checkpoints import SaveId
from ..rank.round import Round, scope_of


def refuse_other_options(round: Round, step: int) -> None:
    """Raise StateMismatch if an option has another value. Call this if no step is left after the resumed `step`."""
    names = scope_of(round).other_options
    if not names or step <= 0 or round.settings.ckpt_step == step:
        return
    problem = f"the training has finished there, and had another value of {', '.join(names)}"
    experiment = "for a new experiment, give the launch another --save"
    evaluation = f"to evaluate the finished model, give perdure --ckpt-step {step}"
    if round.settings.save is not None:  # the launcher needs it even if the script sets it
        evaluation += f" with --save {round.settings.save}"
    save = SaveId(step, 0, 0) if round.resume is None else round.resume.save
    raise StateMismatch(save, [f"{problem}: {experiment}; {evaluation}"])
