"""The parts of perdure that a training does not need, and the mechanism that switches a failing one off."""
