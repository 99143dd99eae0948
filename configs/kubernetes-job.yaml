# One run on two pods. Tested on Kubernetes 1.34. Guide: docs/en/docker-and-kubernetes.md, docs/zh/docker-and-kubernetes.md
apiVersion: batch/v1
kind: Job
metadata:
  name: sft
spec:
  completionMode: Indexed
  completions: 2
  parallelism: 2
  backoffLimitPerIndex: 10
  maxFailedIndexes: 0
  podFailurePolicy:
    rules:
      - action: Ignore # an eviction or a preemption
        onPodConditions: [{type: DisruptionTarget}]
      - action: Ignore # SIGTERM; the next start continues
        onExitCodes: {containerName: train, operator: In, values: [143]}
      - action: FailJob # an invalid command, or a run that needs `ciuic resume`
        onExitCodes: {containerName: train, operator: In, values: [2, 77, 78, 130]}
  template:
    metadata:
      labels:
        ciuic.io/watchdog: "true"
      annotations:
        ciuic.io/checkpoint-path: "" # s3://bucket/prefix, which a label cannot hold
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 600 # a few steps and one save
      containers:
        - name: train
          image: IMAGE # with ciuic and your program's packages
          workingDir: /project
          command: [ciuic, run, --follow, --id, $(JOB_NAME)]
          # A script that finds its own checkpoints needs --set=checkpoint.resume=self before --
          args: [--, torchrun, --nproc_per_node=8, train.py]
          resources:
            # Pods without requests are evicted first. Snapshots and /dev/shm count as memory.
            requests: {cpu: 32, memory: 256Gi}
            limits: {nvidia.com/gpu: 8}
          env:
            - name: NNODES
              value: "2" # as completions and parallelism
            - name: JOB_NAME
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/job-name']"}}
            - name: CIUIC_LABEL_WATCHDOG
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['ciuic.io/watchdog']"}}
            - name: CIUIC_LABEL_CHECKPOINT_PATH
              valueFrom: {fieldRef: {fieldPath: "metadata.annotations['ciuic.io/checkpoint-path']"}}
          envFrom:
            - secretRef: {name: ciuic, optional: true} # CIUIC_WECOM_KEY, AWS_ACCESS_KEY_ID, ...
          volumeMounts:
            - {name: project, mountPath: /project}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: project
          persistentVolumeClaim: {claimName: project} # ReadWriteMany, with train.py
        - name: shm
          emptyDir: {medium: Memory}
