# Spot machines that train your project as one run. docs/guides/spot.md is a complete example.
#
# Copy this file into the project's directory, and add two more files there:
#
# - outlast's wheel, from `pip wheel --no-deps PATH_OF_THE_CLONE`.
# - requirements.txt, with your other packages. Pin their versions, because each replacement installs them again.
#
# Then start four machines with SkyPilot 0.14 or newer. To add more, repeat the command with the same token.
#
#     sky jobs launch skypilot.yaml --num-jobs 4 --env STORE=s3://bucket/mine --secret OUTLAST_TOKEN
#
# Each machine is a job of its own. With `num_nodes`, SkyPilot would restart all machines whenever it loses one.
# A job also counts as succeeded after `outlast stop`, so ask `outlast status` whether the run has finished.
name: outlast
# SkyPilot uploads this directory, except what .skyignore names, or without that file, what .gitignore names.
workdir: .
# Data that is too large for that upload can come from a bucket. This copies it to each machine's disk:
# file_mounts:
#   /data: s3://bucket/data
resources:
  # Don't add `ports`. On AWS, each machine would then get its own security group, which keeps the others out.
  infra: aws/us-east-1/us-east-1a # One zone: providers charge for the gradients that pass between zones.
  accelerators: L4:1 # One type: a machine whose GPU rounds differently is rejected.
  memory: 32+
  disk_size: 150
  use_spot: true
  job_recovery:
    # Preemptions don't count, but every failed or rejected launch does. For a long run, raise the limit.
    max_restarts_on_errors: 10
    recover_on_exit_codes: [143] # After a notice, the launcher exits before the machine is gone.
envs:
  STORE: null
  ARGS: "" # The script's arguments. They are split at spaces, so write any that needs quotes into `run`.
  OPTIONS: "" # Further options of `outlast launch`, such as `--allow-change NAME` for an argument that always differs.
  PROVIDER: aws # The provider in `infra`, whose preemption notice the launcher polls: aws, gcp or azure.
  PYTHON_VERSION: 3.14.8
secrets: # Pass each with --secret, and likewise any that your script needs, such as HF_TOKEN.
  OUTLAST_TOKEN: null
  ALERT_URL: "" # A webhook that is told when the run finishes, fails or stalls.
setup: |
  set -e
  # SkyPilot's default Python is too old. Pinning uv also pins the Python build that it downloads.
  python -m pip install uv==0.14.1
  python -m uv venv --seed --allow-existing --python "$PYTHON_VERSION" ~/outlast-env
  wheel=$(ls ./outlast-*.whl)
  ~/outlast-env/bin/pip install "$wheel[s3]" -r requirements.txt
run: |
  source ~/outlast-env/bin/activate
  # Name your script here. It keeps its batch, and any number of machines trains the same weights.
  # With an unchanged script that has its own loop, one machine trains, and the others are spares.
  outlast launch train.py --checkpoint.store "$STORE" --with-others \
    --preemption-notice "$PROVIDER" ${ALERT_URL:+--alerts.to '$ALERT_URL'} $OPTIONS -- $ARGS &
  launcher=$!
  trap 'cancelled=1; kill $launcher' TERM INT
  while kill -0 $launcher 2>/dev/null; do wait $launcher || true; done # a trapped signal interrupts the wait
  wait $launcher && code=0 || code=$?
  # After a notice, 3 means that an upload was unfinished. Wait for the machine's end, which SkyPilot recovers from
  # without counting it. Listing 3 above would restart a launch that can never write a checkpoint without limit.
  if [[ $code == 3 && -z ${cancelled:-} ]]; then sleep 180; fi
  # SkyPilot restarts after every other code, so the job counts as succeeded after `outlast stop`.
  exit $((code == 6 ? 0 : code))
