"""The script that every launcher of bridge_faults.py starts.

NVRx's checkpoint worker is spawned, and so imports this file again. With the imports in `bridge_training`, it does not
load Bridge, which on a machine with few cores would take CPU time from the ranks.
"""

if __name__ == "__main__":
    import bridge_training

    bridge_training.main()
