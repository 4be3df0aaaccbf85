"""The agent's decisions, without IO: rank messages, the desired state and the time go in, and actions come out."""
