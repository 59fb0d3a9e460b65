# One spot instance that joins a run. See docs/reference/operations.md. From the root of the clone, once per instance:
#
#     sky jobs launch deploy/skypilot.yaml --env STORE=s3://bucket/mine --secret OUTLAST_TOKEN
#
# The instances find each other through the store, and connect to each other's private addresses.
#
# First put your script into `run`, choose --data-parallel, and add your packages to `setup`, such as the `trl` extra.
# For GPUs, change `instance_type` and add `--env TORCH_INDEX_URL=`. On another cloud, change `infra` and `PROVIDER`.
# For a long run, raise `max_restarts_on_errors`. The job also counts as succeeded after `outlast stop`, so ask
# `outlast status` whether the run has finished.
name: outlast
workdir: .
resources:
  infra: aws/us-east-1/us-east-1a # One zone: providers charge for the gradients that pass between zones.
  instance_type: m6i.xlarge # One type: a host whose CPU or GPU rounds differently is rejected.
  use_spot: true
  job_recovery:
    # Preemptions don't count. Exit code 3 does: it means a stop that lost steps, or checkpoints that can't be written.
    max_restarts_on_errors: 10
    recover_on_exit_codes: [143] # After a notice, the launcher exits before the instance is gone.
envs:
  STORE: null
  # The provider in `infra`, whose preemption notice the launcher polls: aws, gcp or azure.
  PROVIDER: aws
  PYTHON_VERSION: 3.12.16
  # Package index for torch only. If empty, pip's default index provides the CUDA build.
  TORCH_INDEX_URL: https://download.pytorch.org/whl/cpu
secrets:
  OUTLAST_TOKEN: null
setup: |
  set -e
  # SkyPilot's default Python is too old. Pinning uv also pins the Python build that it downloads.
  python -m pip install uv==0.13.15
  python -m uv venv --seed --allow-existing --python "$PYTHON_VERSION" ~/outlast-env
  # The upload drops symbolic links, and the package includes these directories through links.
  for name in configs docs examples; do [ -e "src/outlast/$name" ] || ln -s "../../$name" src/outlast/; done
  ~/outlast-env/bin/pip install -c constraints.txt --no-deps ${TORCH_INDEX_URL:+--index-url "$TORCH_INDEX_URL"} torch
  ~/outlast-env/bin/pip install -c constraints.txt ".[hf,s3]"
run: |
  # Replace the example, and its arguments after `--`, by your script. Any number of instances trains the same weights.
  ~/outlast-env/bin/outlast launch -m outlast.examples.images.train --data-parallel 4 \
    --checkpoint.store "$STORE" --with-others --preemption-notice "$PROVIDER" -- --images 30000 --epochs 30 &
  launcher=$!
  trap 'kill $launcher' TERM INT
  while kill -0 $launcher 2>/dev/null; do wait $launcher || true; done # a trapped signal interrupts the wait
  wait $launcher && code=0 || code=$?
  # SkyPilot restarts after every other code, so the job counts as succeeded after `outlast stop`.
  exit $((code == 6 ? 0 : code))
