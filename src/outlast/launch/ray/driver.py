"""The launcher's connection to a Ray cluster, and the settings that depend on the cluster."""

import dataclasses
import logging
import os
import secrets
from pathlib import Path

import ray

from outlast.config import host_and_port, is_folder
from outlast.config.store_urls import absolute_location
from outlast.core.network.addresses import Endpoint
from outlast.core.replication.lighthouse.gateway_client import GatewayAddress
from outlast.errors import ConfigError, StorageError
from outlast.launch.command_line.options import LaunchOptions
from outlast.launch.helpers.lighthouse import LighthouseAddress, free_port
from outlast.launch.ray.actor import ActorSpec
from outlast.launch.ray.settings import portable_variables
from outlast.launch.replicas.forkserver_client import ForkServerClient
from outlast.programs.records.script_start import read_start
from outlast.utils.files.atomic_fs import write_atomic
from outlast.utils.host.sockets import address_of, wait_for_listener
from outlast.utils.processes.signals import exit_on_stop_signal

CONNECT_TIMEOUT_S = 10.0
"""Maximum wait for the head node. Ray itself would retry for many minutes."""
_IN_JOB = "RAY_JOB_CONFIG_JSON_ENV_VAR"
"""Environment variable that Ray sets for the entry point of a submitted job."""


def connect(
    options: LaunchOptions, run_dir: Path, lighthouse: LighthouseAddress
) -> tuple[LaunchOptions, LighthouseAddress]:
    """Connect to Ray, and upload the working directory, unless this is a submitted job, which has its own.

    Returns:
        The options with each group's resources and threads, and the lighthouse's address with a gateway on this node.

    Raises:
        ConfigError: Ray can't be reached or rejects the directory.
    """
    assert options.ray
    settings = options.ray
    config = options.config
    cwd = Path.cwd()
    store = absolute_location(config.checkpoint.store)  # the ranks have another working directory
    folders = [run_dir, Path(store)] if store and is_folder(store) else [run_dir]
    excludes = ["/runs/", *(f"/{each.relative_to(cwd)}/" for each in folders if cwd in each.parents)]
    runtime_env = {} if _IN_JOB in os.environ else {"working_dir": str(cwd), "excludes": excludes}
    try:
        address = settings.address
        if address != "auto" and (
            error := wait_for_listener(host_and_port(f"http://{address}"), CONNECT_TIMEOUT_S, 0.5)
        ):
            raise ConnectionError(f"{error}; expected the address that `ray start --head` printed")
        ray.init(address, runtime_env=runtime_env, log_to_driver=False, logging_level=logging.ERROR)
    except Exception as e:  # Ray raises a dozen types
        raise ConfigError(f"--ray {settings.address}: {' '.join(str(e).split())}") from None
    exit_on_stop_signal()  # Ray has replaced the handler
    device = config.training.device
    gpus = options.script_options.gpus_per_rank
    uses_gpus = gpus or device == "cuda" or (device != "cpu" and ray.cluster_resources().get("GPU"))
    threads = config.training.threads or max(1, int(settings.resources.get("CPU", 0)) // options.ranks)
    resources = {"CPU": threads * options.ranks, "GPU": (gpus or 1) * options.ranks if uses_gpus else 0}
    config = dataclasses.replace(
        config,
        training=dataclasses.replace(config.training, threads=threads),
        checkpoint=dataclasses.replace(config.checkpoint, store=store),
    )
    settings = dataclasses.replace(settings, resources={**resources, **settings.resources})
    interface = config.fault_tolerance.interface
    host = address_of(interface) if interface else ray.util.get_node_ip_address()
    ports = config.fault_tolerance.ports
    port = free_port(host, ports[options.local_ranks :] or ports[-1:])  # ranks on this node take the first ones
    lighthouse = dataclasses.replace(lighthouse, gateway=GatewayAddress(Endpoint((host, port))))
    return dataclasses.replace(options, config=config, ray=settings), lighthouse


def actor_spec(
    options: LaunchOptions, run_dir: Path, fork_server: ForkServerClient, gateway: GatewayAddress
) -> ActorSpec:
    """Return what the actors need, and mark the directory that all nodes must share, if there is one.

    Raises:
        UserError: That directory is temporary, or can't be written.
    """
    assert options.ray
    root = options.config.checkpoint.store.rstrip("/") if options.uses_store else str(run_dir)
    marker = None
    directory = Path.cwd() if ray.get_runtime_context().runtime_env.get("working_dir") else None
    if is_folder(root):
        if directory and _IN_JOB in os.environ and Path(root).is_relative_to(directory):
            raise ConfigError(
                f"the run would be kept in the job's temporary directory, as {Path(root).relative_to(directory)}: give "
                "--checkpoint.store URL and no --run-dir, or the absolute path of a directory that all nodes share"
            )
        marker = Path(root, ".ray"), secrets.token_hex(8)
        try:
            Path(root).mkdir(parents=True, exist_ok=True)
            write_atomic(*marker)
        except OSError as e:
            raise StorageError(f"cannot write {marker[0]}: {e.strerror}") from None
    env = {name: value for name, value in os.environ.items() if name.startswith("OUTLAST_")}
    env |= {} if options.ray.resources["GPU"] else {"CUDA_VISIBLE_DEVICES": ""}
    return ActorSpec(
        fork_server,
        env,
        portable_variables(os.environ),
        directory,
        root,
        marker,
        not options.uses_store,
        gateway,
        read_start(run_dir),
    )
