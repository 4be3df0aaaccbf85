"""The state that an exact resume of plain PyTorch needs besides the model and the optimizer."""
