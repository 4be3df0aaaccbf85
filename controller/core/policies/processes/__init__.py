"""Decides when processes start, end or are replaced, and which rank each expects at its start."""
