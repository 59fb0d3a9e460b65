"""Writes deterministic training scripts from a seed, which write, replace, rename, delete and read files throughout.

Every script is valid under plain `python`. What it reads changes `seen`, which enters the loss and every later file.
It calls `moment` wherever a fault may strike, which leaves no trace on the disk.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass
from textwrap import indent

PRELUDE = '''\
import copy, glob, os, shutil, socket, sys, threading, zlib
import torch
from torch import nn

def moment(phase, *position):
    """Tell the test where the script is, and wait for its answer."""
    if "MOMENTS" in os.environ and os.environ.get("RANK", "0") == "0":
        with socket.socket(socket.AF_UNIX) as test:
            test.connect(os.environ["MOMENTS"])
            test.sendall(f"{os.getpid()} {phase} {sys._getframe(1).f_lineno} {position}\\n".encode())
            test.recv(1)

def see(value):
    global seen
    seen = zlib.crc32(repr(value).encode(), seen)

def row(*position):
    return f"{position} {seen} {model.weight.sum().item()}\\n"

def read(path):
    if not os.path.exists(path):
        return None
    if path.endswith(".pt"):
        return [tensor.tolist() for tensor in torch.load(path).values()]
    with open(path) as file:
        return file.read()

moment("start")
torch.manual_seed(1)
seen = 0
model = nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(torch.randn(12, 4), 4, shuffle=True)
'''

# In the templates, a line `MOMENT` becomes a call of `moment`, `AT` the loops' variables, and `ROW` a line of text.
# `TEXT`, `TENSORS` and `LOG` become paths, and `OTHER` a second path of a text file.
WRITES = (
    'with open(TEXT, "w") as file:\n    MOMENT\n    file.write(ROW)',
    'with open(TEXT + ".tmp", "w") as file:\n    file.write(ROW)\nMOMENT\nos.replace(TEXT + ".tmp", TEXT)',
    "torch.save(model.state_dict(), TENSORS)",
    'with open(TENSORS, "wb") as file:\n    MOMENT\n    torch.save(model.state_dict(), file)',
    'torch.save(model.state_dict(), f"{out}/{os.getpid()}.tmp")\nMOMENT\n'
    'os.replace(f"{out}/{os.getpid()}.tmp", TENSORS)',
)
APPEND = 'with open(LOG, "a") as file:\n    file.write(ROW)'
READS = ("see(read(TEXT))", "see(read(TENSORS))", "see(read(LOG))")
CHANGES = (
    'with open(TEXT, "a") as file:\n    file.write(ROW)',
    "if os.path.exists(TEXT):\n    os.replace(TEXT, OTHER)",
    "if os.path.exists(TEXT):\n    os.remove(TEXT)",
    "if os.path.exists(TENSORS):\n    os.remove(TENSORS)",
    'if os.path.exists(TENSORS):\n    shutil.copyfile(TENSORS, f"{out}/copy.pt")',
    'os.makedirs(f"{out}/samples", exist_ok=True)\nwith open(f"{out}/samples/{seen % 3}.txt", "w") as file:\n'
    "    file.write(ROW)",
    'shutil.rmtree(f"{out}/samples", ignore_errors=True)',
    "see(sorted(os.listdir(out)))",
)
TEXTS = ('f"{out}/a.txt"', 'f"{out}/b.txt"', '"notes.txt"')
TENSOR_FILES = ('f"{out}/best.pt"', '"model.pt"')
LOGS = ('f"{out}/metrics.csv"', '"history.log"')

OUTPUT_DIRECTORIES = (
    'out = "out"\nos.makedirs(out, exist_ok=True)',
    'out = "out"\nif os.path.exists(out):\n    sys.exit("the output directory exists")\nos.mkdir(out)',
    'out = "out"\nshutil.rmtree(out, ignore_errors=True)\nMOMENT\nos.mkdir(out)',
    "out = f\"logs/version_{len(glob.glob('logs/version_*'))}\"\nos.makedirs(out)",
)
CACHE = """\
if not os.path.exists("cache/tokens.txt"):
    os.makedirs("cache", exist_ok=True)
    with open("cache/tokens.part", "w") as file:
        file.write("token " * 1000)
    MOMENT
    os.replace("cache/tokens.part", "cache/tokens.txt")
    moment("cached")
see(read("cache/tokens.txt"))"""
KEEP_TWO = """\
torch.save(model.state_dict(), f"{out}/checkpoint-{fold}-{epoch}-{i}.pt")
for old in sorted(glob.glob(f"{out}/checkpoint-*.pt"))[:-2]:
    MOMENT
    os.remove(old)"""
FILL_EPOCH_DIRECTORY = """\
torch.save(model.state_dict(), f"{out}/epoch-{fold}-{epoch}/weights.pt")
MOMENT
if os.path.lexists(f"{out}/latest"):
    os.remove(f"{out}/latest")
    MOMENT
os.symlink(f"epoch-{fold}-{epoch}", f"{out}/latest")"""
THREAD = """\
saver = threading.Thread(target=torch.save, args=(copy.deepcopy(model.state_dict()), SNAPSHOT))
saver.start()"""
OWN_RESUME = """\
if os.path.exists(f"last-{fold}.pt"):
    last = torch.load(f"last-{fold}.pt")
    first_epoch = int(last.pop("epoch")) + 1
    model.load_state_dict(last)"""
OWN_SAVE = 'torch.save({**model.state_dict(), "epoch": torch.tensor(epoch)}, PATH)'
LOSS = "(trained(x) - seen % 100 / 100).square().mean().backward()"

POSITIONS = {
    "before": "",
    "fold_start": "fold",
    "epoch_start": "fold, epoch",
    "step": "fold, epoch, i",
    "epoch_end": "fold, epoch",
    "fold_end": "fold",
    "after": "",
}
"""The phases of a script, and the variables that tell the passes through each apart."""


@dataclass(frozen=True)
class FileScript:
    """A generated script.

    Attributes:
        text: Its source.
        inputs: The text of each file that exists before the first launch.
        num_ranks: The number of ranks that run it.
        is_ported: Whether it uses `outlast.run`.
    """

    text: str
    inputs: dict[str, str]
    num_ranks: int
    is_ported: bool


def generate(seed: int) -> FileScript:
    """Return a seed's script. Of ten consecutive seeds, two use `outlast.run`, and one has two ranks."""
    return _Writer(seed).write()


class _Writer:
    """Collects the statements of each phase, and then puts them into the loops."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._is_ported = seed % 5 == 1
        self._num_ranks = 2 if seed % 10 == 7 else 1
        self._num_folds = 2 if self._chance(0.3) else 1
        self._resumes_itself = not self._is_ported and self._chance(0.3)
        self._inputs = {"data/unused.txt": "a file of the user's\n"}
        self._statements: dict[str, list[str]] = {phase: [] for phase in POSITIONS}

    def write(self) -> FileScript:
        self._add_preparation()
        self._add_random_operations()
        for add, probability in (
            (self._add_open_file, 0.6),
            (self._add_open_file, 0.3),
            (self._add_rotation, 0.5),
            (self._add_epoch_directories, 0.4),
            (self._add_thread, 0.3),
            (self._add_starting_point, 0.4),
        ):
            if self._chance(probability):
                add()
        if self._resumes_itself:
            self._add_own_checkpoint()
        if self._num_folds > 1:
            self._add_scores()
        self._add("after", 'torch.save({**model.state_dict(), "seen": torch.tensor(seen)}, "final.pt")')
        return FileScript(self._text(), self._inputs, self._num_ranks, self._is_ported)

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _add(self, phase: str, template: str, **paths: str) -> None:
        """Append a template to a phase, with random paths unless they are given."""
        text, other = self._random.sample(TEXTS, 2)
        values = {"TEXT": text, "OTHER": other, "TENSORS": self._random.choice(TENSOR_FILES)}
        values |= {"LOG": self._random.choice(LOGS), **paths}
        values |= {"MOMENT": f'moment("{phase}", AT)', "ROW": f'row("{phase}", AT)', "AT": POSITIONS[phase]}
        statement = f"{template}\nMOMENT"
        for name, value in values.items():
            statement = statement.replace(name, value)
        self._statements[phase].append(statement.replace(", )", ")"))

    def _add_preparation(self) -> None:
        """Add the code before training. It looks for no file that it writes later, which would make that a cache."""
        directory = self._random.choice(OUTPUT_DIRECTORIES)
        if "version_" in directory and self._chance(0.5):
            self._inputs["logs/version_0/metrics.csv"] = "an earlier job's row\n"
        self._add("before", directory)
        if self._chance(0.5):
            self._add("before", CACHE)

        written = {"TEXT": self._random.choice(TEXTS), "TENSORS": self._random.choice(TENSOR_FILES)}
        results = [path for path in (*TEXTS, *TENSOR_FILES) if path not in written.values()]
        for path in self._random.sample(results, self._random.randint(0, 2)):
            self._add("before", f"see(read({path}))")
        for template in self._random.sample([*WRITES, APPEND], self._random.randint(0, 3)):
            self._add("before", template, **written)
        if self._chance(0.3):
            self._add("before", 'with open(LOG, "w") as file:\n    file.write("a header\\n")')

    def _add_random_operations(self) -> None:
        templates = (*WRITES, APPEND, APPEND, APPEND, *READS, *READS, *CHANGES)
        for phase, most in (("epoch_start", 3), ("step", 4), ("epoch_end", 4), ("fold_end", 2), ("after", 3)):
            for _ in range(self._random.randint(most // 3, most)):
                template = self._random.choice(templates)
                if "epoch" in POSITIONS[phase] and self._chance(0.4):
                    variable = self._random.choice(POSITIONS[phase].split(", ")[1:])
                    template = f"if {variable} == {self._random.randrange(3)}:\n{_indented(template)}"
                self._add(phase, template)

    def _add_open_file(self) -> None:
        """Add a file that stays open for the whole run."""
        name = f"log{len(self._statements['before'])}"
        directory = self._random.choice(["{out}/", ""])
        mode = self._random.choice("wa")
        is_flushed = self._chance(0.5)
        write = f"{name}.write(ROW)" + f"\n{name}.flush()" * is_flushed
        self._add("before", f'{name} = open(f"{directory}{name}.txt", "{mode}")')
        for phase in POSITIONS:
            if phase == "step" or self._chance(0.4):
                self._add(phase, write)
        if is_flushed:
            self._add("epoch_end", f"see(read({name}.name))")
        self._add("after", f"{name}.close()")

    def _add_rotation(self) -> None:
        self._add(self._random.choice(["step", "epoch_end"]), KEEP_TWO)
        self._add("after", 'see([read(path) for path in sorted(glob.glob(f"{out}/checkpoint-*.pt"))])')

    def _add_epoch_directories(self) -> None:
        self._add(self._random.choice(["epoch_start", "epoch_end"]), 'os.mkdir(f"{out}/epoch-{fold}-{epoch}")')
        self._add("epoch_end", FILL_EPOCH_DIRECTORY)
        if self._chance(0.5):
            self._add("epoch_end", 'for old in sorted(glob.glob(f"{out}/epoch-*"))[:-2]:\n    shutil.rmtree(old)')
        self._add(self._random.choice(["epoch_start", "step", "after"]), 'see(read(f"{out}/latest/weights.pt"))')

    def _add_thread(self) -> None:
        snapshot = self._random.choice(['"snapshot.pt"', 'f"snapshot-{fold}-{epoch}.pt"'])
        self._add("epoch_start", THREAD, SNAPSHOT=snapshot)
        self._add(self._random.choice(["epoch_start", "epoch_end"]), "saver.join()")
        self._add("epoch_end", f"see(read({snapshot}))")

    def _add_starting_point(self) -> None:
        """Add a file from before the first launch, which the script reads and later replaces."""
        self._inputs["start.txt"] = "from before the first launch\n"
        self._add("before", 'see(read("start.txt"))')
        phase = self._random.choice(["step", "epoch_end", "after"])
        self._add(phase, self._random.choice(WRITES[:2]), TEXT='"start.txt"')

    def _add_own_checkpoint(self) -> None:
        if self._chance(0.5):
            self._add("epoch_end", OWN_SAVE, PATH='f"last-{fold}.pt"')
        else:
            self._add("epoch_end", OWN_SAVE + '\nMOMENT\nos.replace(PATH, f"last-{fold}.pt")', PATH='"last.tmp"')

    def _add_scores(self) -> None:
        """Let the folds share `best.pt`, and append a score after each."""
        self._add("fold_start", "best = 1e9")
        save = 'best = model.bias.item()\ntorch.save(model.state_dict(), "best.pt")'
        self._add("epoch_end", f"if model.bias.item() < best:\n{_indented(save)}")
        self._add("fold_end", 'model.load_state_dict(torch.load("best.pt"))')
        self._add("fold_end", APPEND, LOG='"scores.csv"')

    def _phase(self, phase: str) -> str:
        """Return the code of a phase, which only the first rank runs."""
        position = POSITIONS[phase]
        code = "\n".join([f'moment("{phase}", {position})'.replace(", )", ")"), *self._statements[phase]])
        return f"if rank == 0:\n{_indented(code)}" if self._num_ranks > 1 else code

    def _training(self) -> str:
        """Return the code of one fold."""
        lines = ["model = trained = nn.Linear(4, 1)", "first_epoch = 0"]
        if self._resumes_itself:
            lines.append(OWN_RESUME)
        if self._num_ranks > 1:
            lines.append("trained = nn.parallel.DistributedDataParallel(model)")
        lines += ["optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)", self._phase("fold_start")]

        epochs, steps, backward = "range(first_epoch, 3)", "i, x in enumerate(loader)", LOSS
        if self._is_ported:
            epochs, steps, backward = "run.epochs()", "i, step in epoch.steps()", f"for x in step:\n    {LOSS}"
        step = [backward, 'moment("backward", fold, epoch, i)', "optimizer.step()", "optimizer.zero_grad()"]
        step.append(self._phase("step"))
        if self._num_ranks > 1:
            step.append('if rank == 1:\n    with open("rank1.log", "a") as file:\n        file.write(row(epoch, i))')
        epoch = [self._phase("epoch_start"), _block(f"for {steps}", step), self._phase("epoch_end")]
        loops = _block(f"for epoch in {epochs}", epoch)
        if self._is_ported:
            run = 'outlast.run(f"run/{fold}", model, optimizer, data=loader, epochs=3, exact=True)'
            loops = _block(f"with {run} as run", [loops])
        return "\n".join([*lines, loops, self._phase("fold_end")])

    def _text(self) -> str:
        parts = [PRELUDE]
        if self._is_ported:
            parts.append("import outlast")
        if self._num_ranks > 1:
            parts.append('torch.distributed.init_process_group("gloo")\nrank = torch.distributed.get_rank()')
        parts.append(self._phase("before"))
        if self._num_folds > 1:
            parts.append(_block(f"for fold in range({self._num_folds})", [self._training()]))
        else:
            parts += ["fold = 0", self._training()]
        parts.append(self._phase("after"))
        if self._num_ranks > 1:
            parts.append("torch.distributed.barrier()\ntorch.distributed.destroy_process_group()")
        return "\n".join(parts) + "\n"


def _block(header: str, statements: Sequence[str]) -> str:
    return f"{header}:\n" + _indented("\n".join(statements))


def _indented(text: str) -> str:
    return indent(text, "    ")
