"""The lines that every start of every group prints alike, and that the launcher shows only once."""

SURVIVE_APPLIED = "outlast: calling survive"
DEFAULT_SEED = "outlast: the script sets no seed other than the default"
RANDOM_SEED = "outlast: the script asks for a random seed"
PLAIN_LOOP = "warning: the script made an optimizer step outside outlast.run"
MULTIPLIED_BATCH = "--data-parallel", "--batch-multiplier"
OMITTED_SETTINGS = "notice: a resume doesn't compare"
UNUSED_SEED = "notice: shuffling and dropout use seed 0, not"
IDLE_GROUPS = "warning: a step has"
UNTESTED_VERSION = "warning: outlast was tested with"
UNSEEN_GPU = "warning: this host has a GPU driver, but torch sees no GPU"
NOT_REPRODUCIBLE = "warning: this program isn't reproducible"
MIXED_HARDWARE_NOTICE = (
    "notice: with mixed hardware, all groups hold identical weights, but not those of a run without faults, and "
    "rechecks are off; see `outlast docs gpus`"
)
OTHER_KERNELS = "notice: kernels may round differently"
NO_BENCHMARK = "notice: cudnn.benchmark is turned off during the run"
NO_SHARES = "notice: faults can change the rounding of this run's float accumulation, because"
OTHER_SHARES = "notice: from now on, gradients are added as by"
WHOLE_SHARES = "notice: steps could be faster, but groups can't divide a share's microbatches, because"
LARGE_SUMS = "notice: exact accumulation takes"
NO_TRITON = "outlast: Triton can't run here"
OTHER_ARGUMENTS = "warning: the script's arguments differ from the run's in"
ALREADY_FINISHED = "notice: the run is already finished"
EDITED_SINCE_FINISHED = "warning: the code in"
MISSING_OUTPUTS = "warning: the store lacks the newest version of"
FEWER_RANKS = "warning: unlike under DDP,"
EARLIER_SAMPLING = "notice: as when this run began, --data-parallel"
GRADIENT_USED = "notice: the script uses p.grad in a microbatch"
SEE_STATE = "; see `outlast docs state`"
"""The end of each line about tracked values."""


def is_startup_notice(line: str) -> bool:
    """Return whether a line of a rank's output is one of these notices."""
    starts = SURVIVE_APPLIED, PLAIN_LOOP, *MULTIPLIED_BATCH, IDLE_GROUPS, OMITTED_SETTINGS
    seeds = DEFAULT_SEED, RANDOM_SEED, UNUSED_SEED
    warnings = UNTESTED_VERSION, NOT_REPRODUCIBLE, MIXED_HARDWARE_NOTICE, NO_TRITON, OTHER_ARGUMENTS, UNSEEN_GPU
    rounding = NO_SHARES, OTHER_SHARES, WHOLE_SHARES, LARGE_SUMS, OTHER_KERNELS, NO_BENCHMARK
    resumes = ALREADY_FINISHED, EDITED_SINCE_FINISHED, MISSING_OUTPUTS
    ddp = FEWER_RANKS, EARLIER_SAMPLING, GRADIENT_USED
    return line.endswith(SEE_STATE) or line.startswith((*starts, *seeds, *warnings, *rounding, *resumes, *ddp))
