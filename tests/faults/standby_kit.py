"""Makes a trainer's standby checkpoints independent of measured times. Ranks import it; tests do not."""

from perdure.checkpoint_io.saving import cadence, saver

_stand_by = saver.Saver.stand_by


def _never_again(self, due, *measurements):
    self.has_standby = True
    return cadence.DueStep(due.step + 1000)


def _after_earlier_writes(self, step, state_of):
    for saving, _ in self._unfinished().values():
        saving.wait(60)
    _stand_by(self, step, state_of)


def write_only_first_steps():
    """Let the automatic local interval write a round's first step, and stage all others."""
    cadence.LocalCadence.after, saver.Saver.stand_by = _never_again, _after_earlier_writes
