#!/bin/bash
# One host of a job that spans hosts. Submit it as an array with one task per host, spares included:
#
#   sbatch --array=0-4 deploy/slurm.sh train.py --run-dir /shared/mine --nnodes 4 --nproc-per-node 8
#
# For one host, omit --array and --nnodes. Keep --run-dir or a store, from which a requeued job resumes.
# Separate jobs fail separately, whereas Slurm ends a job of several nodes when the node of its batch script is lost.
# The tasks of a group may start at different times, and the earlier ones occupy their nodes until the last has started.
#SBATCH --nodes=1
#SBATCH --exclusive
#SBATCH --time=24:00:00
#SBATCH --signal=B:USR1@120
#SBATCH --requeue
#SBATCH --open-mode=append

# If an argument of the script differs at every launch, as one with the job's id does, pass --allow-change NAME.
for _ in {1..10}; do
    outlast launch "$@" &
    launcher=$!
    trap 'cancelled=1; kill $launcher' TERM # after a preemption, Slurm requeues the task itself
    trap 'timed_out=1; kill $launcher' USR1
    while kill -0 $launcher 2>/dev/null; do wait $launcher; done # a trapped signal interrupts the wait
    wait $launcher
    code=$?
    # After 3, this disk has a step or a result that the store lacks, so launch again here while there is time.
    [[ $code == 3 && -z $cancelled$timed_out ]] || break
done

case $code in
0 | 2 | 6) requeue= ;;   # finished, rejected, or stopped by `outlast stop`
143) requeue=1 ;;        # stopped at this task's time limit, or at that of its group's other hosts
*) requeue=$timed_out ;; # a stop that loses steps exits with 3, but so does a task that can never write a checkpoint
esac
if [[ -n $requeue && -z $cancelled ]]; then
    job=${SLURM_ARRAY_JOB_ID:+${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID}
    scontrol requeue "${job:-$SLURM_JOB_ID}"
fi
exit $code
