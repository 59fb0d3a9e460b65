# Four pods with one GPU each that train one run together. See docs/reference/operations.md.
#
#     kubectl apply -f deploy/kubernetes.yaml
#
# It needs Kubernetes 1.33 or newer. Before applying:
#
# 1. Create a Secret named `outlast` with OUTLAST_TOKEN and the bucket's credentials.
# 2. Make the CUDA image of deploy/Dockerfile available to the nodes. For CPUs, use the other image and remove the
#    GPU limit.
# 3. Set the image, the bucket and the node type below.
# 4. Replace the example and its arguments with your script's, and choose --data-parallel. Keep `command` a list,
#    because a shell wouldn't forward signals.
#
# For one host, set completions and parallelism to 1. For a second run, change the resource names, the `instance`
# labels and the store. The Job ends as Failed after `outlast stop`, and if outlast rejects a pod, even if the other
# pods finish the run.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: outlast
spec:
  # Admit only the job's own pods. NCCL and --nodes-per-group, if you add them, open unauthenticated ports.
  # This policy has an effect only if your network plugin enforces it.
  podSelector:
    matchLabels: { app.kubernetes.io/name: outlast, app.kubernetes.io/instance: first }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: { app.kubernetes.io/name: outlast, app.kubernetes.io/instance: first }
---
apiVersion: batch/v1
kind: Job
metadata:
  name: outlast
spec:
  completionMode: Indexed
  completions: 4
  parallelism: 4
  backoffLimitPerIndex: 10 # Exit code 3 counts: it means a stop that lost steps, or checkpoints that can't be written.
  podFailurePolicy:
    rules:
      - action: Ignore # Preemption and eviction don't count as failures.
        onPodConditions:
          - type: DisruptionTarget
            status: "True"
      - action: Ignore # Nor does a stop that has lost nothing, as after a preemption notice.
        onExitCodes:
          operator: In
          values: [143]
      - action: FailIndex # Rejected, or stopped by `outlast stop`. Don't retry; the other pods decide for themselves.
        onExitCodes:
          operator: In
          values: [2, 6]
  template:
    metadata:
      labels: { app.kubernetes.io/name: outlast, app.kubernetes.io/instance: first }
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 40 # checkpoint.stop_grace_s plus a margin
      nodeSelector: # One node type: a pod whose CPU or GPU rounds differently is rejected.
        node.kubernetes.io/instance-type: g6.xlarge
      containers:
        - name: outlast
          image: outlast:0.8.0-cuda
          imagePullPolicy: IfNotPresent
          command: [outlast, launch]
          args:
            - -m # An example that is installed with outlast. Replace these two lines by your script.
            - outlast.examples.images.train
            - --data-parallel=4 # Sets the batch. Any number of pods trains the same weights.
            - --training.threads=2 # The CPU request. A script's default is 1.
            - --checkpoint.store=s3://bucket/first
            - --with-others
            # - --checkpoint.stop_grace_s=10 # On GKE's spot nodes, which give a pod only 15 s.
            - -- # The script's own arguments follow.
            - --images=30000
            - --epochs=30
          workingDir: /scratch
          envFrom:
            - secretRef: { name: outlast }
          resources:
            requests: { cpu: "2", memory: 4Gi }
            limits: { nvidia.com/gpu: 1 }
          volumeMounts:
            - { name: scratch, mountPath: /scratch }
            - { name: shm, mountPath: /dev/shm }
      volumes:
        - name: scratch # This pod's run directory and outputs.
          emptyDir: {}
        - name: shm # DataLoader workers and NCCL need more than a container's default 64 MB.
          emptyDir: { medium: Memory }
