"""Trains on a GPU with an optimizer whose state starts on the CPU, and moves to the GPU when it is loaded.

`STOP_AT` in the environment preempts it at a step. `CHANGE` names an initial parameter to change.
`ALLOW_CHANGE` lists what may differ from the run that it resumes.
"""

import os
import signal

import torch

import outlast


class Paged(torch.optim.Optimizer):
    def step(self):
        for p in self.param_groups[0]["params"]:
            momentum = self.state[p].setdefault("momentum", torch.zeros_like(p, device="cpu"))
            momentum.mul_(0.5).add_(p.grad.to(momentum.device))
            p.data.sub_(momentum.to(p.device) / 8)

    def load_state_dict(self, state):
        for i, p in enumerate(self.param_groups[0]["params"]):
            self.state[p] = {key: value.to(p.device) for key, value in state["state"].get(i, {}).items()}


if __name__ == "__main__":
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 2).cuda()
    for name, p in model.named_parameters():  # all values are short binary fractions, which every CPU computes alike
        p.data.fill_(2 if name == os.environ.get("CHANGE") else 1)
    model.bias.requires_grad_(False)
    optimizer = Paged([model.weight], {"lr": 0.125})
    allowed = os.environ.get("ALLOW_CHANGE", "").split()
    with outlast.run("run", model, optimizer, steps=4, microbatches=2, digest_every=1, allow_change=allowed) as run:
        for step in run:
            for _ in step:
                (model(torch.ones(1, 3, device="cuda")).square().sum() / 4).backward()
            optimizer.step()
            optimizer.zero_grad()
            if str(int(step)) == os.environ.get("STOP_AT"):
                os.kill(os.getpid(), signal.SIGTERM)
    print(model.weight.tolist())
