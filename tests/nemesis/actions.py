"""Carries out one planned action on a cluster, repairs what it has broken, and records it in the history."""

import re
import signal
import subprocess
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from random import Random

from ..stubcuda.machine import NEW_RECOVERY_ACTION
from . import waiting
from .cluster import Cluster
from .history import Action, Point
from .node import Node, Process
from .schedule import STEP_S, TIMEOUT_S, Kind, Planned
from .storage import DataFile, Disk, NoTarget
from .waiting import Stuck, wait_until

WRITER = "checkpoint_io.writer."
DAEMON = "checkpoint_io.daemon."
SAVE_WORKER = "--multiprocessing-fork"
"""Megatron's worker for asynchronous saves, or the manager of the queue with its results."""
FORK_SERVER = "fork_child"
ORDER_S = 2.0
"""How long a rank may take to find an order to fail. It does not while another action holds up the training."""
CHANGES = (
    "save_interval=9",
    "save_interval=auto",
    "non_persistent_save_interval=2",
    "non_persistent_save_interval=auto",
    "most_recent_k=2",
    f"soft_timeout={TIMEOUT_S + 1}",
)


class Injection:
    """One planned action. Each kind has a method of its name, which may raise NoTarget before it has had an effect."""

    def __init__(self, cluster: Cluster, planned: Planned) -> None:
        self.cluster = cluster
        self.planned = planned
        self.random = Random(planned.seed)
        self.awaits_command = False
        """Whether the action is waiting for a command, which may in turn wait for the restart of an agent."""

    def run(self) -> None:
        with suppress(NoTarget):
            getattr(self, self.planned.kind.value)()

    @contextmanager
    def _recorded(self, kind: Kind | None = None, **details):
        """Record the block as an action, unless it raises NoTarget."""
        action = Action(number=self.planned.number, kind=kind or self.planned.kind, start=time.time(), **details)
        self.cluster.history.actions.append(action)
        try:
            yield action
        except NoTarget:
            self.cluster.history.actions.remove(action)
            raise
        finally:
            action.end = time.time()

    def _choose(self, candidates):
        if not candidates:
            raise NoTarget
        return self.random.choice(candidates)

    def _let_fault_last(self) -> None:
        time.sleep(self.planned.duration_s)

    # ---- the trainer ----------------------------------------------------------------------------------------------

    def raise_error(self) -> None:
        self._order_rank()

    def hang(self) -> None:
        self._order_rank()

    def gpu_error(self) -> None:
        """Cause a sticky CUDA error."""
        self._order_rank()

    def gpu_network_error(self) -> None:
        """Break the NCCL communicators that exist now."""
        with self._recorded():
            self.cluster.gpus.network_down()

    def _order_rank(self, name: str = "", *, within_s: float = ORDER_S) -> None:
        """Give a rank the order with that `name`, by default that of the action's kind."""
        rank = self._choose(self._ranks())
        order = Path("orders", f"{rank.pid}.{name or self.planned.kind.value}")
        with self._recorded(nodes=(rank.node,), pid=rank.pid, text=name):
            order.touch()
            end = time.monotonic() + within_s
            while order.exists() and time.monotonic() < end:
                time.sleep(0.02)
            with suppress(FileNotFoundError):  # of the rank and this thread, only one can remove the order
                order.unlink()
                raise NoTarget

    def _trainers(self) -> list[Process]:
        found = [process for process in self.cluster.processes("trainer.py") if " run " not in process.command]
        pids = {process.pid for process in found}
        return [process for process in found if process.parent not in pids]  # a fork has its parent's command

    def _ranks(self) -> list[Process]:
        """Return the live processes of the latest round."""
        notes = self.cluster.read_trace()
        pids = {note.pid for note in notes[-100:] if note.round == notes[-1].round}
        return [process for process in self._trainers() if process.pid in pids]

    # ---- preventive moves -----------------------------------------------------------------------------------------

    def gpu_needs_reset(self) -> None:
        self._announce_failure(during_move=lambda: None)

    def fault_during_move(self) -> None:
        def strike():
            time.sleep(self.random.uniform(0, STEP_S))
            self.random.choice([self.kill_rank, self.raise_error, self.kill_writer, self.kill_controller])()

        self._announce_failure(during_move=strike)

    def _announce_failure(self, during_move) -> None:
        """Let the GPUs of a training node ask for a reset. Once the job has responded, repair the node."""
        cluster = self.cluster
        name = self._choose(self._ranks()).node
        (node,) = (node for node in cluster.nodes if node.name == name)
        with _holding([node]):
            with self._recorded(nodes=(name,)) as action:
                self._ask_for_reset(name, on=True)
                wait_until(lambda: cluster.has_logged({"planned", "not_moved"}, action.start), "the plan of a move")
                with suppress(NoTarget):
                    during_move()
                wait_until(lambda: cluster.has_logged({"moved", "not_moved"}, action.start), "the outcome of a move")
                self._await_step(after=time.time())
                self._ask_for_reset(name, on=False)
            self._replace_agent(node)

    def _ask_for_reset(self, node: str, *, on: bool) -> None:
        indices = range(self.cluster.setup.ranks_per_node)
        for index in indices:
            self.cluster.gpus.needs_reset(index, on, node=node)
        self.cluster.gpus.xid(0, NEW_RECOVERY_ACTION, on, node=node)

    def _await_step(self, *, after: float) -> None:
        def has_finished():
            return any(note.point is Point.FINISH and note.at > after for note in self.cluster.read_trace()[-100:])

        wait_until(has_finished, "a step after the move")

    # ---- single processes -----------------------------------------------------------------------------------------

    def kill_rank(self) -> None:
        self._kill(self._ranks())

    def kill_spare(self) -> None:
        """Kill a hot spare, but only twice in a training, because the job gives up a slot whose spares keep dying."""
        history = self.cluster.history
        since = max((training.end for training in history.trainings), default=0.0)
        if sum(action.kind is Kind.KILL_SPARE and action.start > since for action in history.actions) >= 2:
            raise NoTarget
        ranks = self._ranks()
        self._kill([process for process in self._trainers() if process not in ranks])

    def kill_fork_server(self) -> None:
        self._kill(self.cluster.processes(FORK_SERVER))

    def kill_writer(self) -> None:
        self._kill_busy(self.cluster.processes(WRITER))

    def kill_save_worker(self) -> None:
        self._kill_busy(self.cluster.processes(SAVE_WORKER))

    def _kill_busy(self, writers: list[Process]) -> None:
        """Prefer a frozen writer, because that has an unfinished write."""
        self._kill([writer for writer in writers if writer.is_frozen] or writers)

    def kill_daemon(self) -> None:
        self._kill(self.cluster.processes(DAEMON))

    def kill_controller(self) -> None:
        self._kill(self.cluster.controllers(), hits_controller=True)

    def freeze_rank(self) -> None:
        self._freeze(self._ranks())

    def freeze_fork_server(self) -> None:
        self._freeze(self.cluster.processes(FORK_SERVER))

    def freeze_writer(self) -> None:
        self._freeze(self.cluster.processes(WRITER))

    def freeze_save_worker(self) -> None:
        """Freeze all of Megatron's processes on one node, which stands for a long write."""
        workers = self.cluster.processes(SAVE_WORKER)
        node = self._choose(workers).node
        victims = [worker for worker in workers if worker.node == node]
        with self._recorded(nodes=(node,)):
            for victim in victims:
                victim.send(signal.SIGSTOP)
            self._let_fault_last()
            for victim in victims:
                victim.send(signal.SIGCONT)

    def freeze_daemon(self) -> None:
        self._freeze(self.cluster.processes(DAEMON))

    def freeze_controller(self) -> None:
        self._freeze(self.cluster.controllers())

    def _kill(self, candidates: list[Process], **details) -> None:
        victim = self._choose(candidates)
        with self._recorded(nodes=(victim.node,), pid=victim.pid, **details):
            if not victim.send(signal.SIGKILL):
                raise NoTarget

    def _freeze(self, candidates: list[Process], kind: Kind | None = None) -> None:
        victim = self._choose(candidates)
        with self._recorded(kind, nodes=(victim.node,), pid=victim.pid):
            if not victim.send(signal.SIGSTOP):
                raise NoTarget
            self._let_fault_last()
            victim.send(signal.SIGCONT)

    # ---- nodes ----------------------------------------------------------------------------------------------------

    @contextmanager
    def _some_node(self):
        """Choose a node that no other action is using. That of the controller is chosen more often."""
        leaders = self._controller_nodes()
        nodes = [*self.cluster.nodes, *(node for node in self.cluster.nodes if node.name in leaders)]
        node = self._choose([node for node in nodes if node.has_agent() and not node.in_use.locked()])
        with _holding([node]):
            yield node

    def _controller_nodes(self) -> set[str]:
        return {process.node for process in self.cluster.controllers()}

    def _may_lead(self, node: Node) -> bool:
        leaders = self._controller_nodes()
        return not leaders or node.name in leaders

    def kill_agent(self) -> None:
        """Kill only an agent, and start another after a while."""
        with self._some_node() as node:
            self._replace_agent(node)

    def _replace_agent(self, node: Node) -> None:
        with self._recorded(Kind.KILL_AGENT, nodes=(node.name,), hits_controller=self._may_lead(node)):
            if agent := node.agent:
                agent.kill()
            node.await_exit()
            self._let_fault_last()
            self.cluster.start_agent(node)

    def freeze_agent(self) -> None:
        with self._some_node() as node:
            self._freeze([process for process in node.processes() if " run " in process.command])

    def lose_node(self) -> None:
        """Replace a node by one of the same name with empty disks. Its peers may or may not see connections close."""
        with self._some_node() as node, self._recorded(nodes=(node.name,)) as action:
            action.hits_controller = self._may_lead(node)
            if self.random.random() < 0.25:
                action.text = "silently"
                self.cluster.network.cut(node.name)
            node.power_off()
            self._let_fault_last()
            node.boot()
            self.cluster.network.reconnect(node.name)
            self.cluster.start_agent(node)

    def partition(self) -> None:
        """Cut one node off from the others. It still reaches the storage."""
        with self._some_node() as node:
            leaders = self._controller_nodes()
            separated = set(self.cluster.setup.nodes)  # if either side may have the controller that leads
            if leaders == {node.name}:
                separated.remove(node.name)
            elif leaders and node.name not in leaders:
                separated = {node.name}
            with self._recorded(nodes=tuple(sorted(separated)), text=f"(the cable of {node.name})") as action:
                self.cluster.network.cut(node.name)
                self._let_fault_last()
                self.cluster.network.reconnect(node.name)
                # TCP doubles its pause after each loss, so a connection may stay silent for as long again.
                time.sleep(min(time.time() - action.start, TIMEOUT_S))

    def terminate(self) -> None:
        """Send SIGTERM to all agents, as a scheduler does. The cluster starts the job again."""
        agents = [agent for node in self.cluster.nodes if (agent := node.agent)]
        with self._recorded():
            for agent in agents:
                agent.terminate()
            wait_until(lambda: all(agent.poll() is not None for agent in agents), "the agents' exit after SIGTERM")

    # ---- storage --------------------------------------------------------------------------------------------------

    def fill_local(self) -> None:
        self._fail_local_disks(Disk.full)

    def read_only_local(self) -> None:
        self._fail_local_disks(Disk.read_only)

    def fill_durable(self) -> None:
        self._fail_disks([self.cluster.durable], Disk.full)

    def read_only_durable(self) -> None:
        self._fail_disks([self.cluster.durable], Disk.read_only)

    def fill_run_dir(self) -> None:
        self._fail_disks([self.cluster.run_dir.disk], Disk.full)

    def _fail_local_disks(self, fault) -> None:
        nodes = self.random.choice([self.cluster.nodes, [self.random.choice(self.cluster.nodes)]])
        self._fail_disks([node.disk for node in nodes], fault, nodes=tuple(node.name for node in nodes))

    def _fail_disks(self, disks: list[Disk], fault, **details) -> None:
        with _holding(disks), self._recorded(**details), ExitStack() as faults:
            applied = 0
            for disk in disks:
                with suppress(NoTarget):
                    faults.enter_context(fault(disk))
                    applied += 1
            if not applied:
                raise NoTarget
            self._let_fault_last()

    def freeze_run_dir(self) -> None:
        with self._recorded(), self.cluster.run_dir.server.frozen():
            self._let_fault_last()

    def remove_run_file(self) -> None:
        path = self.cluster.run_dir.files / self.random.choice(["journal", "endpoint.json"])
        with self._recorded(text=path.name):
            path.unlink(missing_ok=True)

    def bucket_refuses(self) -> None:
        code = self.random.choice(["SlowDown", "InternalError", "ExpiredToken"])
        self._fail_bucket(lambda proxy: proxy.refuse(code), text=code)

    def bucket_hangs(self) -> None:
        self._fail_bucket(lambda proxy: proxy.hold(".*"))

    def bucket_loses_replies(self) -> None:
        self._fail_bucket(lambda proxy: proxy.lose_reply("PUT|POST|DELETE", times=None))

    def _fail_bucket(self, add_rule, **details) -> None:
        bucket = self.cluster.durable
        with _holding([bucket]), self._recorded(**details):
            rule = add_rule(bucket.proxy)
            self._let_fault_last()
            rule.release()

    def bucket_down(self) -> None:
        bucket = self.cluster.durable
        with _holding([bucket]), self._recorded():
            bucket.proxy.down()
            self._let_fault_last()
            bucket.proxy.up()

    def damage(self) -> None:
        """Flip one bit in the newest checkpoint of some disk."""
        files = self._damageable(self.random.choice(self._stores()).data_files())
        newest = max((file.step for file in files), default=0)
        self._damage([self._choose([file for file in files if file.step == newest])])

    def _stores(self) -> list:
        if self.cluster.setup.local_interval is None:
            return [self.cluster.durable]
        return [self.cluster.durable, *(node.disk for node in self.cluster.nodes)]

    def _data_files(self) -> list[DataFile]:
        return [file for store in self._stores() for file in store.data_files()]

    def _damageable(self, files: list[DataFile]) -> list[DataFile]:
        """Spare the checkpoints that are to be kept, so that the job nearly always has one to go back to."""
        kept = {action.step for action in self.cluster.history.actions if action.kind is Kind.CHECKPOINT}
        return [file for file in files if file.step not in kept]

    def _damage(self, files: list[DataFile]) -> None:
        with self._recorded(Kind.DAMAGE, step=files[0].step) as action:
            for file in files:
                with suppress(OSError, NoTarget):  # the file has just been deleted, or its disk is read-only
                    file.store.flip_bit(file.name, self.random)
                    action.text += f" {file.name}"
            if not action.text:
                raise NoTarget

    # ---- commands -------------------------------------------------------------------------------------------------

    def checkpoint(self) -> None:
        action = self._command(Kind.CHECKPOINT, "checkpoint", "--keep")
        if action.code == 0:
            action.step = int(re.search(r"step (\d+) is committed", action.text)[1])

    def set(self) -> None:
        self._command(Kind.SET, "set", self.random.choice(CHANGES))

    def move(self) -> None:
        self._command(Kind.MOVE, "set", f"save={self.cluster.durable.location(f'save-{self.planned.number}')}")

    def rollback(self) -> None:
        steps = sorted({file.step for file in self._data_files()})
        step = self._choose(steps[-6:])
        self._command(Kind.ROLLBACK, "rollback", step, step=step)

    def rollback_to_damaged(self) -> None:
        """Damage every copy of a durable checkpoint, and ask for a rollback to it."""
        steps = sorted({file.step for file in self._damageable(self.cluster.durable.data_files())})
        step = self._choose(steps[-2:])
        if files := [file for file in self._data_files() if file.step == step]:
            self._damage(files)
        self._command(Kind.ROLLBACK, "rollback", step, step=step)

    def reload(self) -> None:
        self._command(Kind.RELOAD, "reload")

    def stacks(self) -> None:
        self._command(Kind.STACKS, "stacks")

    def drain(self) -> None:
        """Drain a node, and start a new agent on it after its maintenance."""
        node = self.random.choice(self.cluster.nodes)
        self._command(Kind.DRAIN, "drain", node.name, nodes=(node.name,))
        with node.in_use:  # also after an error, because the job may have drained the node all the same
            self._replace_agent(node)

    def _command(self, kind: Kind, *words, **details) -> Action:
        text = " ".join(map(str, ["perdure", *words]))
        self.awaits_command = True
        with self._recorded(kind, text=text, **details) as action, self.cluster.start_command(*words) as process:
            try:
                output, _ = process.communicate(timeout=waiting.DEADLINE_S)
            except subprocess.TimeoutExpired:
                process.kill()
                raise Stuck(f"the end of `{text}`") from None
            action.code = process.returncode
            action.text = f"{text}: {output[-1000:]}"
        self.awaits_command = False
        return action


@contextmanager
def _holding(targets):
    """Keep other actions from using the `targets`. Raises NoTarget if one does."""
    with ExitStack() as held:
        for target in targets:
            if not target.in_use.acquire(blocking=False):
                raise NoTarget
            held.callback(target.in_use.release)
        yield
