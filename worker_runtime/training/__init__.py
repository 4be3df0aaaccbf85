"""What a training script and a framework's adapter build on: loops, step boundaries, state and data positions."""
