"""Copies checkpoints between nodes and tiers, and checks that they fit."""
