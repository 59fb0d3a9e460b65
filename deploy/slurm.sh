#!/bin/bash
# One host of a run whose replica groups span hosts. Submit it as an array with one task per host, spares included:
#
#   sbatch --array=0-4 deploy/slurm.sh train.py --run-dir /shared/mine --data-parallel 4 --nodes-per-group 2
#
# Separate jobs fail separately, whereas Slurm ends a job of several nodes when the node of its batch script is lost.
#SBATCH --nodes=1
#SBATCH --exclusive
#SBATCH --time=24:00:00
#SBATCH --signal=B:USR1@120
#SBATCH --requeue
#SBATCH --open-mode=append

outlast launch "$@" &
launcher=$!
trap 'cancelled=1; kill $launcher' TERM # after a preemption, Slurm requeues the task itself
trap 'kill $launcher' USR1
while kill -0 $launcher 2>/dev/null; do wait $launcher; done # a trapped signal interrupts the wait
wait $launcher
code=$?

# 143: the run isn't finished. This task has reached its time limit, or its group's other hosts have.
if [[ $code == 143 && -z $cancelled ]]; then
    scontrol requeue "${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID"
fi
exit $code
