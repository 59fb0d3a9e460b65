"""`outlast launch` reads torchrun's flags as torchrun does."""

import pytest
from launch_options import read_script_options
from torch.distributed.run import get_args_parser, parse_min_max_nnodes

from outlast.errors import ConfigError
from outlast.launch.command_line.torchrun_flags import translate


@pytest.mark.parametrize("flags", ["--standalone --nproc_per_node=2", "--nproc-per-node 3 --nnodes 2", "--nnodes=1"])
def test_a_group_has_the_ranks_and_hosts_of_torchruns_job(tmp_path, flags):
    job = get_args_parser().parse_args([*flags.split(), "train.py"])
    options = read_script_options(translate([*flags.split(), f"--run-dir={tmp_path}"]))
    nodes, _ = parse_min_max_nnodes(job.nnodes)
    assert (options.nodes, options.ranks) == (nodes, nodes * int(job.nproc_per_node))


def test_the_scripts_arguments_are_left_alone():
    assert translate(["train.py", "--", "--nnodes", "x"]) == ["train.py", "--", "--nnodes", "x"]


@pytest.mark.parametrize(
    "flags", ["--nnodes 1:4", "--master_port 1", "--nproc-per-node", "--nproc-per-node 2 --ranks-per-group 2"]
)
def test_values_without_an_equivalent_are_rejected(flags):
    with pytest.raises(ConfigError, match=flags.split()[0]):
        translate(flags.split())
