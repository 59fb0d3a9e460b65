# A Ray cluster that scales up for four replica groups, and replaces the pods that it loses.
# See docs/reference/operations.md.
#
#     kubectl create configmap outlast-code --from-file=train.py
#     kubectl apply -f deploy/kuberay.yaml
#
# Before applying: install the KubeRay operator, create a Secret named `outlast` with the bucket's credentials, make
# the image of deploy/Dockerfile available to the nodes, and set the bucket and the node type below.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: outlast-ray
spec:
  # Ray has unauthenticated ports. Admit only the cluster's own pods, and the operator.
  podSelector:
    matchLabels: { outlast-run: first }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: { outlast-run: first }
    - from:
        - namespaceSelector: {}
          podSelector:
            matchLabels: { app.kubernetes.io/component: kuberay-operator }
      ports:
        - port: 8265
---
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: outlast
spec:
  # For GPUs, request GPU=1 here and nvidia.com/gpu in the workers' limits.
  # KubeRay retries every failure, so the job counts as succeeded after `outlast stop`, whose exit code is 6.
  # The trap makes the shell wait for the launcher when Ray stops the job.
  entrypoint: >-
    trap : TERM;
    outlast launch /code/train.py --data-parallel 4 --ray auto --ray-resources CPU=2,GPU=0 --checkpoint.store s3://bucket/first
    || [ $? = 6 ]
  submissionMode: HTTPMode
  backoffLimit: 3 # If the head is lost, a new cluster resumes from the bucket.
  shutdownAfterJobFinishes: true
  runtimeEnvYAML: |
    env_vars:
      RAY_JOB_STOP_WAIT_TIME_S: "40" # checkpoint.stop_grace_s plus a margin
  rayClusterSpec:
    rayVersion: 2.61.0
    enableInTreeAutoscaling: true
    headGroupSpec: # The launcher and the lighthouse run here, so prefer a node that isn't preempted.
      rayStartParams: { num-cpus: "0" }
      template:
        metadata:
          labels: { outlast-run: first }
        spec:
          containers:
            - name: ray
              image: outlast:0.8.0
              imagePullPolicy: IfNotPresent
              envFrom:
                - secretRef: { name: outlast }
              resources:
                limits: { cpu: "2", memory: 4Gi }
              volumeMounts:
                - { name: code, mountPath: /code }
          volumes:
            - name: code
              configMap: { name: outlast-code }
    workerGroupSpecs:
      - groupName: groups
        minReplicas: 0
        maxReplicas: 4
        rayStartParams: {}
        template:
          metadata:
            labels: { outlast-run: first }
          spec:
            nodeSelector: # One node type: a group whose CPU or GPU rounds differently is rejected.
              node.kubernetes.io/instance-type: m6i.xlarge
            containers:
              - name: ray
                image: outlast:0.8.0
                imagePullPolicy: IfNotPresent
                envFrom:
                  - secretRef: { name: outlast }
                resources:
                  limits: { cpu: "2", memory: 8Gi }
                volumeMounts:
                  - { name: code, mountPath: /code }
            volumes:
              - name: code
                configMap: { name: outlast-code }
