#!/usr/bin/env bash
# Starts one replica group, or a plain run, under torchrun: NGPU ranks on this host, with or without GPUs.
#
#   NGPU=2 CONFIG_FILE=configs/llama3_debug.toml ./run_train.sh [--section.key=value ...]
#
#   TRAIN_FILE     outlast.train (default) for a plain run, outlast.ft.train for one of several groups,
#                  or a script that calls outlast.run; the script's arguments follow --
#   CONFIG_FILE    TOML file, relative to the working directory or the clone; not used for scripts
#                  (default: configs/llama3_debug.toml)
#   NGPU           number of ranks in this group (default: 1)
#   LOG_RANK       ranks whose output is shown, such as 0,1 (default: 0)
#   MAX_RESTARTS   how often torchrun restarts the group after a rank dies (default: 0)
#
# Other variables, such as REPLICA_GROUP_ID, TORCHFT_LIGHTHOUSE and OUTLAST_TOKEN, are passed through: see docs/reference/cli.md.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
ranks=${NGPU:-1}
config=${CONFIG_FILE:-configs/llama3_debug.toml}
[ -e "$config" ] || { [ -e "$root/$config" ] && config=$root/$config; } || true
reject() {
    echo "outlast: $1" >&2
    exit 2
}
[[ $ranks =~ ^[1-9][0-9]{0,3}$ ]] || reject "NGPU=$ranks: expected a number of ranks, 1 or more"
[[ ${LOG_RANK:=0} =~ ^[0-9]+(,[0-9]+)*$ ]] || reject "LOG_RANK=$LOG_RANK: expected a list of ranks, such as 0,1"
[[ ${MAX_RESTARTS:=0} =~ ^[0-9]+$ ]] || reject "MAX_RESTARTS=$MAX_RESTARTS: expected a number"
# Use the caller's environment if it has outlast, otherwise the clone's .venv.
if [ -x "$root/.venv/bin/python" ] && ! { command -v torchrun && command -v outlast; } >/dev/null; then
    export PATH="$root/.venv/bin:$PATH"
fi
command -v torchrun >/dev/null ||
    reject "torchrun not found: run scripts/check or scripts/demo once, or activate an environment with outlast"
if [[ ${TRAIN_FILE:-} == torchtitan.* ]] && ! python -c 'import importlib.util as u; exit(not u.find_spec("torchtitan"))'; then
    reject "TRAIN_FILE=$TRAIN_FILE needs torchtitan, which isn't installed: for outlast's own trainer, use \
TRAIN_FILE=outlast.ft.train, or outlast.train for a plain run"
fi
# torch warns about every connection without a reverse DNS name, which is common on private networks.
export TORCH_CPP_LOG_LEVEL=${TORCH_CPP_LOG_LEVEL:-ERROR}
entry=("${TRAIN_FILE:-outlast.train}" --config "$config")
[[ ${TRAIN_FILE:-} == *.py ]] && entry=(outlast.script "$TRAIN_FILE")
exec python -m outlast.torchrun --nproc-per-node "$ranks" --max-restarts "$MAX_RESTARTS" \
    --role rank --tee 3 --local-ranks-filter "$LOG_RANK" -m "${entry[@]}" "$@"
