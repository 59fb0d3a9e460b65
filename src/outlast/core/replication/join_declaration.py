"""What a group declares to its peers when it joins: the settings and numerics on which they must agree."""

import socket
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from outlast.config import is_folder, job_token
from outlast.config.timeouts import Timeouts
from outlast.core.engine.run_context import RunContext
from outlast.core.events import is_progress_lost, last_commit, rollback_log
from outlast.core.gradients.numerics.host_description import describe_hardware, describe_processor
from outlast.core.gradients.numerics.mismatch_message import ALL_REDUCE_PROBE
from outlast.core.gradients.numerics.probe import all_reduce_probe, numerics_probe
from outlast.core.network.keys import job_key
from outlast.core.replication.protocol.member_info import ProtocolRules
from outlast.core.run_dir.rollback import load_step_floor
from outlast.core.run_dir.run_identity import shared_entries
from outlast.utils.files.file_heartbeat import boot_id
from outlast.utils.host.sockets import is_loopback
from outlast.utils.processes.rank_env import RankEnv


def make_rules(
    context: RunContext, run_fingerprint: Mapping[str, Any], name: str, address: str, store: str
) -> ProtocolRules:
    """Return this group's protocol settings, including those that peers must match. All ranks call this together.

    Args:
        context: The run, after it has resumed.
        run_fingerprint: The settings, data hashes and versions that determine the weights.
        name: This incarnation's member name.
        address: Where peers connect to its ranks.
        store: Where this rank's rendezvous store for NCCL listens, if it has one.
    """
    config = context.config
    ft = context.config.fault_tolerance
    ranks = context.ranks
    workload = context.workload
    spec = workload.spec
    work = context.sync.work
    device = context.ranks.device
    probes = ranks.all(f"{numerics_probe(device, spec.uses_bfloat16)}{workload.probe()}")
    numerics = {"ranks per group": str(ranks.size), "numerics probe": " ".join(sorted(set(probes)))}
    local_size = RankEnv.from_env().local_size
    fingerprint = {
        **{key: str(value) for key, value in shared_entries(run_fingerprint).items()},
        "OUTLAST_TOKEN, hashed,": job_key(job_token())[:16] or "not set",
        "[validation]": workload.validation_fingerprint(),
        "fault_tolerance.bucket": _bucket_label(ft.bucket),
        **({} if ft.bucket else {"fault_tolerance.host": "loopback" if is_loopback(ft.host) else "a network address"}),
        "fault_tolerance.group_size": str(ft.group_size),
        "fault_tolerance.min_replica_size": str(ft.min_replica_size),
    }
    rules = ProtocolRules(
        name=name,
        num_microbatches=work.size if work else spec.microbatches,
        num_validation_microbatches=spec.validation_microbatches,
        validation_interval=spec.validation_interval,
        steps=context.total_steps,
        num_groups=ft.group_size,
        min_groups=ft.min_replica_size,
        reproducible=False,
        fingerprint=fingerprint,
        run_id=ranks.first(_run_id(context)),
        floor=ranks.first(_floor(context)),
        address=address,
        store=ranks.first(store),
        machine=" + ".join(ranks.all(describe_hardware(device, ft.replica_id))[:: local_size or ranks.size]),
        host=socket.gethostname(),
        public_host=ft.public_host,
        link=ranks.first(f"{boot_id()[:8]} {socket.gethostname()} {ft.host} {ft.public_host}"),
        uses_nccl=ft.process_group == "nccl",
        max_rollback_s=ft.max_rollback_s,
        leader_wait_s=Timeouts.from_config(ft).leader,
        stop_grace_s=config.checkpoint.stop_grace_s,
        checkpoints=config.checkpoint.enable,
        has_log=bool(ft.bucket),
        ranks=ranks.size,
    )
    if not context.sync.is_synchronous:  # the groups' numerics may differ, so they can't check each other
        fingerprint = fingerprint | {"fault_tolerance.recheck": "0.0", "the option check": "False"}
        return replace(rules, fingerprint=fingerprint, kind=ranks.first(f"{describe_processor(device)}, {numerics}"))
    checks = {
        "fault_tolerance.recheck": str(workload.recheck_rate()),
        "fault_tolerance.max_rollback_s": f"{ft.max_rollback_s:g}",
        "the option check": str(spec.recheck_after_heal),
    }
    numerics["device type"] = device.type  # hashes of tensors depend on it
    if ft.mixed_hardware:
        del numerics["numerics probe"]
    elif _depends_on_nccl_order(context):
        numerics[ALL_REDUCE_PROBE] = ranks.first(all_reduce_probe(device))
    return replace(
        with_shares(rules, context),
        mixed_hardware=ft.mixed_hardware,
        fingerprint=fingerprint | numerics | checks,
        recheck=workload.recheck_rate(),
        recheck_after_heal=spec.recheck_after_heal,
    )


def with_shares(rules: ProtocolRules, context: RunContext) -> ProtocolRules:
    """Return the rules of synchronous training with the shares of the training state, which a heal can change."""
    return rules.with_shares(context.workload.accumulator.shares, context.config.training.accumulation == "exact")


def _depends_on_nccl_order(context: RunContext) -> bool:
    """Return whether NCCL adds floats of three or more ranks, in a run that is meant to be reproducible."""
    ranks = context.ranks
    training = context.config.training
    adds_floats = training.accumulation == "float" or ranks.layout is not None
    return ranks.device.type == "cuda" and ranks.size >= 3 and adds_floats and training.deterministic


def _bucket_label(bucket: str) -> str:
    """Return what groups compare of their buckets. Hosts may mount a directory at different places."""
    if not bucket:
        return "not set"
    return f"a directory named {Path(bucket).name}" if is_folder(bucket) else bucket.rstrip("/")


def _run_id(context: RunContext) -> str:
    if not context.config.checkpoint.store:
        return ""
    from outlast.core.store.run_id import read_run_id  # only a run with a store loads its code

    return read_run_id(context.run_dir)


def _floor(context: RunContext) -> int:
    """Return the step that the run is known to have reached and must not recompute from initial weights, or 0."""
    config = context.config
    may_recompute = not is_progress_lost(context.run_dir, config.checkpoint.enable)
    loaded = load_step_floor(config.checkpoint.load_step, rollback_log.read_all(context.run_dir))
    return max(0 if may_recompute else last_commit(context.run_dir, "round"), loaded)
