"""A node of a self-test other than node 0: runs its agent for each job that node 0 orders."""

from .node_job import START_S, NodeJob, NodePlace
from .shared_directory import LeaderOrder, SharedDirectory
from .waiting import SelftestAborted, Waiter


def follow(directory: SharedDirectory, place: NodePlace, waiter: Waiter, timeout_s: float) -> int:
    """Run the self-test jobs that node 0 orders, and return the exit code. Raises SelftestAborted if it is silent."""
    order = waiter.until(directory.order, 2 * timeout_s)
    if order is None:
        where = f"{directory.path} within {2 * timeout_s:g} s"
        raise SelftestAborted(f"node 0 did not appear in {where}: use a --run-dir that all nodes share")
    while order.job is not None:
        with NodeJob(order.job, place, order.world_size) as running:
            order = _next_order(directory, waiter, order, running, max(START_S, order.job.timeout_s))
    return order.exit_code


def _next_order(
    directory: SharedDirectory, waiter: Waiter, current: LeaderOrder, running: NodeJob, within_s: float
) -> LeaderOrder:
    def changed() -> LeaderOrder | None:
        order = directory.order()
        return None if order == current else order

    # The agent has its own timeouts and exits if the controller is lost, so this loop ends.
    while True:
        has_ended = running.exit_code() is not None
        if (order := waiter.until(changed, within_s)) is not None:
            return order
        if has_ended:
            raise SelftestAborted(f"node 0 sent no order for {within_s:g} s after the job: {running.last_output()}")
