"""torchrun's names for the options that `outlast launch` shares with it."""

from collections.abc import Sequence

from outlast.config.sources.flags import split_flags
from outlast.config.sources.parser import Sources
from outlast.errors import ConfigError
from outlast.utils.host.gpus import count_gpus

_NAMES = {"--nnodes": "--nodes-per-group", "--local-addr": "--fault_tolerance.host", "--nproc-per-node": ""}
_UNNEEDED = ("--master-addr", "--master-port", "--node-rank", "--max-restarts", "--rdzv-")


def translate(args: Sequence[str]) -> list[str]:
    """Return the arguments with outlast's names for torchrun's flags, up to `--`. A group is what torchrun calls a job.

    Raises:
        ConfigError: A value has no equivalent.
    """
    end = args.index("--") if "--" in args else len(args)
    remaining = [arg for arg in args[:end] if arg != "--standalone"]
    options = list[str]()
    per_node = None
    while remaining:
        flag, equals, value = (arg := remaining.pop(0)).partition("=")
        if flag.replace("_", "-").startswith(_UNNEEDED):
            raise ConfigError(f"{flag} is torchrun's: outlast does the rendezvous and restarts itself, so remove it")
        if (name := _NAMES.get(flag.replace("_", "-"))) is None:
            options.append(arg)
            continue
        value = value if equals or not remaining else remaining.pop(0)
        if flag == "--nnodes" and not value.isdecimal():
            raise ConfigError(
                f"--nnodes {value}: expected the number of hosts in one group; for hosts that come and go, use "
                "--with-others"
            )
        if name:
            options.append(f"{name}={value}")
        else:
            per_node = value
    if per_node is not None:
        given = Sources(flags=split_flags(options)).preview({"ranks_per_group": str, "nodes_per_group": int})
        if given.is_explicit("ranks_per_group"):
            raise ConfigError("--nproc-per-node and --ranks-per-group both set the size of a group: give one of them")
        nodes = given.get("nodes_per_group", 1)
        options.append(f"--ranks-per-group={_count_processes(per_node) * nodes}")
    return [*options, *args[end:]]


def _count_processes(value: str) -> int:
    count = count_gpus() if value in ("gpu", "auto") else int(value) if value.isdecimal() else None
    if not count:
        raise ConfigError(f"--nproc-per-node {value}: expected a positive number, or `gpu` on a host that has GPUs")
    return count
