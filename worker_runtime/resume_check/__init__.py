"""Checks each resume against what ran before: records the steps, and compares those that run again."""
