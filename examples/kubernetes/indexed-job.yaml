# A perdure job on plain Kubernetes (1.31 or newer). docs/clusters.md#kubernetes explains it.
#
#   kubectl create secret generic train-keys --from-literal=keys="$(perdure keys)" \
#       --from-literal=signing-key="$(openssl rand -hex 32)"
#   kubectl apply -f indexed-job.yaml
#
# Set the image, the script, the GPUs and the volume claim. The number of nodes appears three times.
apiVersion: v1
kind: Service
metadata:
  name: train
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    batch.kubernetes.io/job-name: train
---
apiVersion: batch/v1
kind: Job
metadata:
  name: train
spec:
  completionMode: Indexed
  completions: 2
  parallelism: 2
  podReplacementPolicy: Failed  # start a replacement only after the old pod has saved and exited
  backoffLimit: 20              # failed pods in total; a restart of the whole job counts once per pod
  podFailurePolicy:
    rules:
      - action: Ignore          # evictions and preemptions
        onPodConditions:
          - type: DisruptionTarget
            status: "True"
      - action: FailJob         # another attempt would end in the same way: docs/exit-codes.md
        onExitCodes:
          operator: In
          values: [1, 17, 78, 90, 93, 95, 96, 97, 98, 99]
  template:
    spec:
      subdomain: train          # the Service, so that the first pod is train-0.train
      restartPolicy: Never
      enableServiceLinks: false
      terminationGracePeriodSeconds: 120
      securityContext:
        fsGroupChangePolicy: OnRootMismatch  # with an fsGroup, do not change every checkpoint at each mount
      containers:
        - name: node
          image: registry.example.com/train:latest  # has torch, perdure, and train.py in its working directory
          command:              # no shell, so that SIGTERM reaches perdure
            - perdure
            - run
            - --nnodes=2
            - --nproc-per-node=auto
            - --node-rank=$(NODE_RANK)
            - --save=/srv/checkpoints/train
            - --save-interval=100
            - --most-recent-k=3
            - --preempt-time=110  # less than terminationGracePeriodSeconds
            - train.py
          env:
            - name: NODE_RANK
              valueFrom:
                fieldRef:
                  fieldPath: metadata.annotations['batch.kubernetes.io/job-completion-index']
            - name: PET_RDZV_ENDPOINT  # --rdzv-endpoint, as a variable so that `perdure stop` finds the job too
              value: train-0.train:29400
            - name: PERDURE_KEYS
              valueFrom:
                secretKeyRef: {name: train-keys, key: keys}
            - name: PERDURE_SIGNING_KEY  # lets a later pod trust pickled values
              valueFrom:
                secretKeyRef: {name: train-keys, key: signing-key, optional: true}
          resources:
            limits:
              nvidia.com/gpu: 8
          volumeMounts:
            - {name: checkpoints, mountPath: /srv/checkpoints}
            - {name: shared-memory, mountPath: /dev/shm}
      volumes:
        - name: checkpoints
          persistentVolumeClaim: {claimName: checkpoints}  # ReadWriteMany
        - name: shared-memory
          emptyDir: {medium: Memory}
