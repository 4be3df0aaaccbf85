"""`Round.steps`: the training loop for plain PyTorch."""
