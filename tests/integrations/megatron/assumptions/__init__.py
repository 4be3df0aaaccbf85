"""What the adapter assumes about Megatron's functions, and a hash of each of them in each tested release.

A job checks that Megatron's names and parameters exist. It cannot check what a function does, such as the order of its
barriers. So a person reads the functions that a new release has changed. No job reads these hashes.
"""
