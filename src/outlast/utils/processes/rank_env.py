"""This process's rank in its replica group, from the variables that torchrun or the launcher sets. Imports no torch."""

import os
from collections.abc import Collection
from dataclasses import dataclass
from typing import NoReturn

from outlast.errors import EXIT_REFUSED, ConfigError

STORE_FD = "OUTLAST_STORE_FD"
"""Environment variable with the descriptor of an inherited socket that reserves MASTER_PORT for rank 0's TCPStore."""
UNDER_TORCHRUN = "TORCHELASTIC_RUN_ID"
"""Environment variable that torchrun sets for its workers."""
STORE = "OUTLAST_STORE"
"""Environment variable with the host:port of a rendezvous store that the ranks' parent process hosts."""
GROUP_ENV = "REPLICA_GROUP_ID"
"""Environment variable with this group's number. A command-line flag overrides it."""
RENDEZVOUS_ID = "OUTLAST_RENDEZVOUS_ID"
"""Environment variable with the incarnation id of a group that `outlast launch` has spread over several hosts."""


@dataclass(frozen=True)
class RankEnv:
    """This process's rank and the size of its replica group."""

    rank: int = 0
    size: int = 1
    local_rank: int = 0
    """The rank on this host, which selects the device."""
    local_size: int = 0
    """The number of ranks on this host, or 0 if unknown."""

    @property
    def nodes(self) -> int:
        """The number of hosts over which the group is spread evenly, or 1 if unknown."""
        return self.size // self.local_size if self.local_size else 1

    @classmethod
    def from_env(cls) -> "RankEnv":
        """Read RANK, WORLD_SIZE, LOCAL_RANK and LOCAL_WORLD_SIZE. If they are unset, assume a single process.

        Raises:
            ConfigError: The values are invalid or inconsistent, or the rendezvous address is missing.
        """
        values = {name: text for name in _RANK_VARIABLES if (text := os.environ.get(name, "").strip())}
        try:
            rank, size, local = (
                int(values.get(name, default)) for name, default in zip(_RANK_VARIABLES, "010", strict=False)
            )
            local_size = int(values.get("LOCAL_WORLD_SIZE", 0))
            if not 0 <= rank < size or local < 0 or local_size < 0:
                raise ValueError
        except ValueError:
            shown = ", ".join(f"{name}={text!r}" for name, text in values.items())
            raise ConfigError(
                f"{shown}: expected numbers with 0 <= RANK < WORLD_SIZE; torchrun sets them. {SINGLE_PROCESS_HINT}"
            ) from None
        if size > 1 and not {STORE, STORE_FD} & os.environ.keys():
            rendezvous_address()
        return cls(rank, size, local, min(local_size, size))


_RANK_VARIABLES = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE")
SINGLE_PROCESS_HINT = f"To train in a single process, unset {' '.join(_RANK_VARIABLES)}"


def torchrun_variables(rank: int, size: int, local_rank: int, host: str, port: int, nodes: int = 1) -> dict[str, str]:
    """Return the variables that torchrun would set for one rank of a group that is spread evenly over `nodes` hosts.

    Programs that find `RANK` assume the others, so they are only ever set together. `TORCHELASTIC_RUN_ID` is omitted,
    because libraries take it to mean that torchrun's agent is running.
    """
    values = {
        "RANK": rank,
        "WORLD_SIZE": size,
        "LOCAL_RANK": local_rank,
        "LOCAL_WORLD_SIZE": size // nodes,
        "GROUP_RANK": rank // (size // nodes),
        "GROUP_WORLD_SIZE": nodes,
        "ROLE_NAME": "default",
        "ROLE_RANK": rank,
        "ROLE_WORLD_SIZE": size,
        "MASTER_ADDR": host,
        "MASTER_PORT": port,
    }
    return {name: str(value) for name, value in values.items()}


def pop_torchrun_variables() -> dict[str, str]:
    """Remove those variables from the environment, so that the program and its children can set up ranks themselves."""
    names = (*torchrun_variables(0, 1, 0, "", 0), "TORCHELASTIC_USE_AGENT_STORE")
    return {name: os.environ.pop(name) for name in names if name in os.environ}


def rendezvous_address() -> tuple[str, int]:
    """Return the rendezvous host and port from MASTER_ADDR and MASTER_PORT.

    Raises:
        ConfigError: They are missing or invalid.
    """
    size, host, port = (os.environ.get(name, "").strip() for name in ("WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"))
    if host and port.isdecimal() and 0 < int(port) < 1 << 16:
        return host, int(port)
    raise ConfigError(
        f"WORLD_SIZE={size}, MASTER_ADDR={host!r}, MASTER_PORT={port!r}: expected the rendezvous host and port of the "
        f"{size} ranks; torchrun sets them. {SINGLE_PROCESS_HINT}"
    )


_SCHEDULERS = (
    ("srun", "SLURM_NTASKS", "SLURM_PROCID", ("SLURM_JOB_ID", "SLURM_STEP_ID", "SLURM_RESTART_COUNT")),
    ("mpirun", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK", ("PMIX_NAMESPACE", "OMPI_MCA_ess_base_jobid")),
    ("mpiexec", "PMI_SIZE", "PMI_RANK", ("PMI_JOBID", "HYDI_CONTROL_FD")),
)
"""For each scheduler command: its name, and its variables for the task count, the task index and the job id."""


@dataclass(frozen=True)
class SchedulerTask:
    """One of several copies of a command that srun, mpirun or mpiexec started without RANK or WORLD_SIZE."""

    starter: str
    variable: str
    count: int
    number: int
    job: str

    @classmethod
    def from_env(cls) -> "SchedulerTask | None":
        """Read this process's srun, mpirun or mpiexec task from the environment; None unless it is one of several."""
        if "RANK" in os.environ or "WORLD_SIZE" in os.environ:
            return None
        if "SLURM_JOB_ID" in os.environ and "SLURM_STEP_ID" not in os.environ:
            return None  # a batch script is a single process, although SLURM_NTASKS counts all tasks of its job
        for starter, size, rank, job in _SCHEDULERS:
            count = os.environ.get(size, "")
            number = os.environ.get(rank, "")
            if count.isdigit() and number.isdigit() and int(count) > 1:
                return cls(starter, size, int(count), int(number), " ".join(os.environ.get(n, "") for n in job))
        return None

    def exit_as_duplicate(self, among: Collection[int] = (0,)) -> NoReturn:
        """Exit because several tasks would train the same run. Only the lowest-numbered task reports the error.

        Args:
            among: The indices of the tasks that exit.

        Raises:
            ConfigError: In the lowest-numbered task. The others raise SystemExit.
        """
        if self.number > min(among):
            raise SystemExit(EXIT_REFUSED)
        raise ConfigError(
            f"{self.starter} started this command {self.count} times ({self.variable}={self.count}), and each task "
            f"would train the same run: start it once ({self.starter} -n 1); for parallel training, use "
            f"`outlast launch --groups {self.count}` or `NGPU={self.count} ./run_train.sh`"
        )
