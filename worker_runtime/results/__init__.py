"""Detection of silent data corruption: checks a step's results, and reruns the step if one is rejected.

These modules import torch, so a rank loads them only if its trainer validates results.
"""
