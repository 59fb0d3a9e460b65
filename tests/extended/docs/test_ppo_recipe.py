"""The manual's PPO recipe ends with the same weights after a kill. It uses gymnasium if installed."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

from forked import EXACT
from manual import code_block

from outlast.audit import audit
from outlast.core.events import read_events

STAND_IN = """
import numpy as np

class Cart:
    def reset(self, seed=None):
        self.rng = self.rng if seed is None else np.random.default_rng(seed)
        self.state = self.rng.uniform(-0.05, 0.05, 4)
        return self.state
    def step(self, action):
        self.state = 1.1 * self.state + 0.02 * (action - 0.5)
        is_done = abs(self.state).max() > 0.3
        return self.reset() if is_done else self.state, 1.0, is_done, False

class Vector:
    def __init__(self, count):
        self.envs = [Cart() for _ in range(count)]
    def reset(self, seed):
        return np.array([env.reset(seed + i) for i, env in enumerate(self.envs)]), {}
    def step(self, actions):
        return *map(np.array, zip(*map(Cart.step, self.envs, actions))), {}

def make_vec(name, num_envs, vectorization_mode):
    return Vector(num_envs)
"""
DEFINITIONS = """
import gymnasium as gym, os, outlast, torch
from torch.distributions import Categorical

torch.manual_seed(0)
agent = torch.nn.Sequential(torch.nn.Linear(4, 16), torch.nn.Tanh(), torch.nn.Linear(16, 2))
optimizer = torch.optim.Adam(agent.parameters(), 0.01)

@torch.no_grad()
def collect(agent, envs, observation):
    rows, value = [], 0
    for _ in range(16):
        policy = Categorical(logits=agent(x := torch.tensor(observation).float()))
        observation, reward, is_done, _, _ = envs.step((action := policy.sample()).numpy())
        rows.append([x, action, policy.log_prob(action), torch.tensor(reward).float(), torch.tensor(is_done)])
    for row in reversed(rows):
        row[3] = value = row[3] + 0.9 * value * ~row[4]
    return dict(zip(("x", "action", "log_prob", "value"), map(torch.cat, zip(*rows)))), observation

def ppo_loss(agent, rows):
    # The peer has collected this step's rollout by now, and must send its environments' earlier state.
    if step == 5 and os.environ.get("OUTLAST_GROUP") == "0" and "killed" in sys.argv and not os.path.exists("struck"):
        open("struck", "w").close()
        os.kill(os.getpid(), 9)
    ratio = (Categorical(logits=agent(rows["x"])).log_prob(rows["action"]) - rows["log_prob"]).exp()
    advantage = rows["value"] - rows["value"].mean()
    return -torch.min(ratio * advantage, ratio.clamp(0.8, 1.2) * advantage).mean()
"""


def test_kills_change_no_bit(tmp_path: Path) -> None:
    (packages := tmp_path / "site-packages").mkdir()
    if not find_spec("gymnasium"):
        (packages / "gymnasium.py").write_text(STAND_IN)
    path = f"import sys; sys.path.append({str(packages)!r})"
    (tmp_path / "ppo.py").write_text(path + DEFINITIONS + code_block("recipes", "gym.make_vec"))

    def launch(name: str, *flags: str) -> str | None:
        command = [
            Path(sys.executable).with_name("outlast"),
            "launch",
            "ppo.py",
            "--run-dir",
            name,
            "--page=off",
            *EXACT,
            *flags,
            "--",
            name,
        ]
        result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=280)
        output = result.stdout + result.stderr
        assert result.returncode == 0 and "has changed, " not in output and "differs between" not in output, output
        assert ("healed" in output) == ("--chaos" in flags), output
        return audit(read_events(tmp_path / name)).final_digest

    expected, kills = launch("calm", "--groups=1"), "kill g1 at step 6"
    assert (
        expected
        and launch("killed", "--groups=2", "--fault_tolerance.min_replica_size=2", "--chaos", kills) == expected
    )
