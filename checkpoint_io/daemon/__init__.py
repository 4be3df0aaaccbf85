"""The checkpoint daemon: a process beside each agent that does its checkpoint IO. It does not import torch."""
