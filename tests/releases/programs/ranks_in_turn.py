"""Split learning: rank 1 updates its half of the model, and only then sends rank 0 the gradient over a socket."""

from multiprocessing.connection import Client, Listener

import compare_kit as kit
import torch
import torch.distributed as dist

import perdure

PATIENCE_S = 20.0

dist.init_process_group("gloo")
server = Listener(("127.0.0.1", 0))
address = [server.address]
dist.broadcast_object_list(address, 1)
link = server.accept() if kit.rank() == 1 else Client(address[0])


def receive():
    if not link.poll(PATIENCE_S):
        raise TimeoutError("the other rank has not answered")
    return torch.tensor(link.recv(), dtype=torch.float64)


model = kit.exact_model()
optimizer = kit.exact_optimizer(model)
for step, _ in perdure.steps(12, model=model, optimizer=optimizer):
    kit.begin_step(step)
    optimizer.zero_grad()
    if kit.rank() == 0:
        hidden = kit.exact_loss(model)
        link.send(hidden.item() % 8)
        hidden.backward(receive())
        optimizer.step()
    else:
        hidden = receive().floor().requires_grad_()
        kit.exact_loss(model, hidden).backward()
        optimizer.step()
        link.send(hidden.grad.item() % 8)
kit.report(model)
