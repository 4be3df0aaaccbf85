"""The rank's side of saving at the fault (`Round.update`). These modules import torch; `rank/rescuing.py` does not."""
