"""A loop whose `main` function counts its steps in a local variable. It asks itself to stop in step `STOP_AT`."""

import os
import signal

import torch

import outlast


def main():
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.ones_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.125)
    total = 0
    with outlast.run("run", model, optimizer, steps=6) as run:
        for step in run:
            for _ in step:
                model(torch.ones(1)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            total += 1
            if step == int(os.environ.get("STOP_AT", 0)):
                os.kill(os.getpid(), signal.SIGTERM)
    print("total", total)


if __name__ == "__main__":
    main()
