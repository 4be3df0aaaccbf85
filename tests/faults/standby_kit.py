"""Makes a trainer's standby checkpoints independent of measured times. Ranks import it; tests do not."""

from perdure.checkpoint_io.saving import cadence, standby

_stage = standby.Standbys.stage


def _never_again(self, due, *measurements):
    return cadence.DueStep(due.step + 1000)


def _after_earlier_writes(self, step, state_of, **options):
    for saving in self._pipeline.pending.unfinished():
        saving.wait(60)
    _stage(self, step, state_of, **options)


def write_only_first_steps():
    """Let the automatic local interval write a job's first step, and stage all others."""
    cadence.LocalCadence.after = _never_again
    standby.Standbys.stage = _after_earlier_writes
