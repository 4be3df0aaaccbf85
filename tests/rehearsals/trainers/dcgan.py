"""Two networks with an optimizer each, spectral norm, and samples from fixed noise in training mode."""

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

import perdure
from perdure.tests.rehearsals import toy

torch.manual_seed(999)


@perdure.resilient
def train(round):
    generator = nn.Sequential(nn.ConvTranspose2d(4, 2, 4), nn.BatchNorm2d(2), nn.ReLU(), nn.ConvTranspose2d(2, 1, 5))
    critic = nn.Sequential(nn.utils.spectral_norm(nn.Conv2d(1, 2, 5)), nn.LeakyReLU(0.2), nn.Conv2d(2, 1, 4))
    opt_g, opt_d = (torch.optim.Adam(each.parameters(), 2e-3, (0.5, 0.999)) for each in (generator, critic))
    loader, fixed_noise = DataLoader(toy.images(20), 4, shuffle=True), torch.randn(4, 4, 1, 1)
    for step, (real, _) in round.steps(
        epochs=5, loader=loader, generator=generator, critic=critic, opt_g=opt_g, opt_d=opt_d
    ):
        critic.zero_grad()
        F.softplus(-critic(real)).mean().backward()
        fake = generator(torch.randn(len(real), 4, 1, 1))
        F.softplus(critic(fake.detach())).mean().backward()
        opt_d.step()
        generator.zero_grad()
        F.softplus(-critic(fake)).mean().backward()
        opt_g.step()
        if step % 6 == 0:
            print("samples", generator(fixed_noise).std().item())


if __name__ == "__main__":
    train()
