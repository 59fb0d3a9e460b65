"""The options that `outlast launch` has besides the settings of a run."""

from dataclasses import dataclass

DEFAULT_ADDRESS = "127.0.0.1:6070"
"""The dashboard's default address."""


@dataclass(frozen=True)
class LaunchConfig:
    """Train with several replica groups on this host.

    `outlast launch [OPTIONS]` runs the built-in trainer. `outlast launch SCRIPT.py [OPTIONS] [-- ARGS]` runs your
    script, and `outlast launch -m PACKAGE.MODULE [OPTIONS] [-- ARGS]` your module, as `python -m` does.
    """

    config: str = ""
    """TOML config file, or the name of a bundled config (`outlast config --help` lists them). Default: the config in
    --run-dir if it holds a run, otherwise the built-in defaults."""
    groups: int | None = None
    """Number of replica groups to run on this host. Default: fault_tolerance.group_size if it is set; as many as
    --data-parallel needs, or one if other hosts take part; the previous number when resuming; otherwise 1 for a
    script, and 3 for the built-in trainer."""
    ranks_per_group: int | None = None
    """Number of processes in each replica group, typically one per GPU. The built-in trainer shards the model across
    them (--parallelism.data_parallel_shard_degree). Default: the previous number when resuming, otherwise 1."""
    nodes_per_group: int = 1
    """Number of hosts that each replica group spans. Run the same command on every host, which finds the others as with
    --with-others. --groups and --ranks-per-group then count across all hosts, and further hosts are spares.
    torchrun's --nnodes is the same, and its --nproc-per-node counts the ranks of each host."""
    run_dir: str = ""
    """Run directory; same as --job.run_dir. It replaces the directory that a script passes to `outlast.run`. If it
    already holds a run, that run is resumed. Default: the directory of the same command's unfinished run, or else a
    new one, runs/NAME-TIME."""
    with_others: bool = False
    """Train across hosts: join every other `outlast launch --with-others` that has the same --run-dir on a shared file
    system, or the same --checkpoint.store and OUTLAST_TOKEN. Hosts may come and go at any time."""
    lighthouse: str = ""
    """Train across hosts without a shared file system: HOST:PORT or http(s):// URL of an `outlast lighthouse`. All
    launchers with the same lighthouse and OUTLAST_TOKEN train one run."""
    bucket: str = ""
    """Train across the internet, with no open port: exchange semi-synchronous rounds through this object store, such as
    s3://bucket/mine. Needs --lighthouse and OUTLAST_TOKEN. Without --config, join the run in the bucket with its
    settings. Changes the defaults to one group, the bucket as checkpoint.store, and fault_tolerance.detection = "wan".
    See `outlast docs semi-sync`."""
    ray: str = ""
    """Run the groups on a Ray cluster: its head node's HOST:PORT, or "auto", also inside `ray job submit`. Needs
    --checkpoint.store or, with --run-dir, a file system that all nodes share. See `outlast docs operations`."""
    ray_resources: str = ""
    """Ray resources of each group, such as CPU=8,GPU=2,accelerator_type:A100=0.01. Default, for each rank:
    training.threads CPUs, and a GPU if the cluster has any or training.device is "cuda"."""
    preemption_notice: str = ""
    """Poll this host's cloud provider, and stop as on SIGTERM when it announces a preemption. PROVIDER=URL replaces the
    address of its metadata service. A plain URL gives notice by answering with any text but "false". Default: off."""
    page: str = DEFAULT_ADDRESS
    """Address of the web dashboard: HOST:PORT, or "off". If the port is in use, a free one is chosen. The dashboard
    starts when it is first opened, and requires an access token on any address other than loopback."""
    chaos: str = ""
    """Faults to inject, for example "kill every 10s" or "kill g1 at step 30; stop 1 every 8s for 2s". See
    `outlast docs operations` for the grammar."""
    chaos_seed: int = 0
    """Random seed for fault injection (--chaos)."""
