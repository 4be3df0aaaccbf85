"""Starts the meters of large_world.py in the real agent and its daemon, and shows the agent's reports to the others."""

import sys


def report_after_other_agents() -> None:
    """Hold each message to the controller until the other agents have sent theirs.

    The last agent to report a shard gets the order to commit the checkpoint, so that is always the real one.
    """
    import zmq
    from meter import folder

    from perdure.worker_runtime.agent import controller_link

    others = zmq.Context.instance().socket(zmq.REQ)
    others.connect(f"ipc://{folder()}/reports")
    encode = controller_link.encode_body

    def encode_and_show(message: object) -> bytes:
        body = encode(message)
        others.send(body)
        others.recv()
        return body

    controller_link.encode_body = encode_and_show


if "perdure.checkpoint_io.daemon.process" in sys.orig_argv:
    from meter import Meter

    Meter("daemon")
elif "--external-controller" in sys.orig_argv:
    from meter import Meter

    Meter("agent")
    report_after_other_agents()
