"""Follows the checkpoints that are being written, for `ledger.py`: their progress, speed and outcome."""
