"""A run belongs to one job, on any host."""

import json
from pathlib import Path

from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from tests.system.launch.test_plain_command import PRELUDE, launch

TOP = """
import argparse, json

parser = argparse.ArgumentParser()
parser.add_argument("--scale", type=float, default=1.0)
parser.add_argument("--name")
parser.add_argument("--out", default="out")
args = parser.parse_args()
with open("config.json") as file:
    config = json.load(file)
os.makedirs(args.out, exist_ok=True)
with open(f"{args.out}/settings.json", "w") as file:
    json.dump([args.scale, config["shift"]], file)

torch.manual_seed(0)
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
loader = DataLoader((rows + float(os.environ.get("OFFSET", 0)))[: int(os.environ.get("ROWS", 24))], 2)

def loss_of(x):
    return args.scale * (model(x) - config["shift"]).square().mean()
"""
OWN_LOOP = """
for step, x in enumerate(loader):
    optimizer.zero_grad()
    loss_of(x).backward()
    optimizer.step()
    stop_if_asked(step)
"""
END = """report(digest(model))
torch.save(model.state_dict(), f"{args.out}/model.pt")
"""


def launch_on(directory: Path, loop: str, *args: str, shift: int = 0, code: int = EXIT_OK, **options) -> str:
    """Launch the script on a host whose store is beside its directory, and whose config has a secret of its own."""
    directory.mkdir(exist_ok=True)
    (directory / "train.py").write_text(PRELUDE + TOP + loop)
    config = {"shift": shift, "api_key": f"x7Kq92mZp4Lw8Rt1{directory.name}"}
    (directory / "config.json").write_text(json.dumps(config))
    return launch(directory, f"--checkpoint.store={directory.parent}/store", *args, code=code, **options)


def stored_outputs(tmp_path: Path) -> dict[Path, bytes]:
    """Return the script's files in the store."""
    return {file: file.read_bytes() for file in tmp_path.glob("store/outputs/[!_]*/*")}


def test_another_job_is_rejected_and_the_same_one_continues_on_another_host(tmp_path: Path) -> None:
    a, b, c = (tmp_path / name for name in "abc")
    launch_on(a, OWN_LOOP + END, "--", f"--out={a}/out", "--scale=1.0", code=EXIT_STOPPED, STOP_AT="3")
    outputs = stored_outputs(tmp_path)

    output = launch_on(b, OWN_LOOP + END, "--", f"--out={b}/out", "--scale=2.0", shift=1, code=EXIT_REFUSED)
    assert "--scale = 1.0, this run has 2.0; and with different contents of config.json" in output
    assert "another checkpoint.store" in output and "--allow-change scale,config.json" in output
    assert stored_outputs(tmp_path) == outputs

    output = launch_on(c, OWN_LOOP + END + "# an edit\n", "--", "--scale=1.0", f"--out={c}/out")
    assert "resumed from step" in output and "warning" not in output
    assert not [file for file in tmp_path.glob("store/**/*") if file.is_file() and b"x7Kq92" in file.read_bytes()]
