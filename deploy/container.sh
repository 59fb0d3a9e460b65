#!/bin/bash
# The start command of a rented container, as on Vast.ai and RunPod. Its arguments are those of `outlast launch`:
#
#   bash /workspace/mine/container.sh train.py --checkpoint.store s3://bucket/mine --with-others
#
# 1. Rent a container whose `python3` is 3.13 or newer. Give it OUTLAST_TOKEN and the bucket's credentials as
#    environment variables, and the ports that docs/guides/machines.md names.
# 2. Copy your project to /workspace/mine, with this file, outlast's wheel from `pip wheel --no-deps PATH_OF_THE_CLONE`,
#    and a requirements.txt that pins your other packages. Containers that share a volume each need their own copy.
# 3. Have the command run at each start of the container:
#    - On Vast.ai, make it the on-start script. To begin without a restart, also run it over ssh, with nohup.
#    - On RunPod, make the start command `bash -c '/start.sh & exec COMMAND'`, where /start.sh provides ssh. A spot Pod
#      has 5 s to stop, so add --checkpoint.stop_grace_s=4.
#
# The container is billed until you release it, even after the run has ended.

MAX_ATTEMPTS=10
VENV=.outlast-env

# An ssh session may lack the container's variables, but the container's first process has them.
while IFS= read -r -d '' variable; do
    name=${variable%%=*}
    if [[ $name =~ ^[A-Za-z_][A-Za-z0-9_]*$ && ! -v $name ]]; then
        export "$variable"
    fi
done </proc/1/environ

cd "$(dirname "$0")" || exit
exec 9>.container.lock
flock --nonblock --conflict-exit-code 2 9
if (($? == 2)); then
    echo "container.sh: another copy is running in $PWD: end that one first, or use another directory" >&2
    exit 2
fi

# RunPod erases everything outside /workspace when a Pod stops, so the packages and the models stay with the project.
export PATH=$PWD/$VENV/bin:$PATH
if [[ -z $HF_HOME && -z $HF_HUB_CACHE ]]; then
    export HF_HUB_CACHE=$PWD/.hub-cache
fi

# Install the packages, unless an earlier start has finished installing the same ones.
install_packages() {
    local wheel checksums
    wheel=$(ls ./outlast-*.whl) && checksums=$(sha256sum "$wheel" requirements.txt) || return 2
    if [[ -f $VENV/installed && $(<$VENV/installed) == "$checksums" ]]; then
        return 0
    fi
    rm -rf $VENV
    python3 -m venv $VENV && $VENV/bin/pip install "$wheel[s3]" -r requirements.txt || return 1
    echo "$checksums" >$VENV/installed
}

# Run a command, and return its exit code. After a signal, stop the command, and exit with its code.
supervise() {
    local code
    "$@" &
    child=$!
    [[ -n $was_signaled ]] && kill $child
    while kill -0 $child 2>/dev/null; do wait $child; done # a trapped signal interrupts the wait
    wait $child
    code=$?
    [[ -n $was_signaled ]] && exit $code
    return $code
}

was_signaled=
trap 'was_signaled=1; kill $child 2>/dev/null' TERM INT

for ((attempt = 1; ; attempt++)); do
    supervise install_packages && supervise $VENV/bin/outlast launch "$@"
    code=$?
    case $code in
    0 | 2 | 6 | 143) break ;; # finished, rejected, stopped by `outlast stop`, or by a signal to the launcher
    esac
    ((attempt == MAX_ATTEMPTS)) && break
    echo "container.sh: attempt $attempt of $MAX_ATTEMPTS ended with exit code $code; trying again in 10 s" >&2
    supervise sleep 10
done

# RunPod restarts a container whose command exits, which would repeat the launch without end.
exec 9>&-
echo "container.sh: ended with exit code $code; this container is billed until you release it"
supervise sleep infinity
