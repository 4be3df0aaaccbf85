"""Q-learning with an environment, a replay buffer, a target network, and no update until the buffer has a batch."""

import collections
import copy
import random

import numpy as np
import torch
import torch.nn.functional as F

import perdure
from perdure.tests.rehearsals import toy

Transition = collections.namedtuple("Transition", "before action reward after")


class Walk:
    def __init__(self):
        self.random, self.position = np.random.default_rng(0), np.zeros(8, np.float32)

    def move(self, action):
        self.position[action] += self.random.normal()
        return -float(abs(self.position).sum())


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    random.seed(0)
    policy, env, replay = toy.mlp(), Walk(), collections.deque(maxlen=8)
    target, optimizer = copy.deepcopy(policy).eval(), torch.optim.AdamW(policy.parameters(), amsgrad=True)
    for step, _ in round.steps(50_000, policy=policy, target=target, optimizer=optimizer, env=env, replay=replay):
        before = torch.tensor(env.position)
        action = random.randrange(4) if random.random() < 0.9**step else policy(before).argmax().item()
        replay.append(
            Transition(before, torch.tensor([action]), torch.tensor(env.move(action)), torch.tensor(env.position))
        )
        if len(replay) < 4:
            continue
        batch = Transition(*map(torch.stack, zip(*random.sample(replay, 4), strict=True)))
        expected = batch.reward + 0.9 * target(batch.after).amax(1).detach()
        optimizer.zero_grad()
        F.huber_loss(policy(batch.before).gather(1, batch.action)[:, 0], expected).backward()
        optimizer.step()
        if step % 5 == 0:
            target.load_state_dict(policy.state_dict())


if __name__ == "__main__":
    train()
