# Like indexed-job.yaml, without a shared volume: each pod has a private directory, and the job a bucket.
# docs/clusters.md#kubernetes explains it.
#
#   kubectl create secret generic train-keys --from-literal=keys="$(perdure keys)" \
#       --from-literal=signing-key="$(openssl rand -hex 32)"
#   kubectl create secret generic train-bucket --from-env-file=bucket.env  # AWS_REGION, AWS_ACCESS_KEY_ID, ...
#   kubectl apply -f indexed-job-bucket.yaml
#
# Set the image, the script, the GPUs, the disk space and the bucket. The number of nodes appears three times.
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
      containers:
        - name: node
          image: registry.example.com/train:latest  # has torch, perdure[obstore], and train.py in its working directory
          command:              # no shell, so that SIGTERM reaches perdure
            - perdure
            - run
            - --nnodes=2
            - --nproc-per-node=auto
            - --node-rank=$(NODE_RANK)
            - --save=s3://my-bucket/train
            - --save-interval=100
            - --most-recent-k=3
            - --non-persistent-local-ckpt-dir=/srv/local
            - --non-persistent-save-interval=20
            - --replication=1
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
            - name: PERDURE_SIGNING_KEY  # lets a later pod trust pickled values; keep it for as long as the checkpoints
              valueFrom:
                secretKeyRef: {name: train-keys, key: signing-key}
          envFrom:
            - secretRef: {name: train-bucket}  # not needed if the pod's service account may use the bucket
          resources:
            requests:
              ephemeral-storage: 500Gi  # the local checkpoints, with the replicas of another pod's
            limits:
              nvidia.com/gpu: 8
          volumeMounts:
            - {name: local, mountPath: /srv/local}
            - {name: shared-memory, mountPath: /dev/shm}
      volumes:
        - name: local
          emptyDir: {}          # lost with the pod
        - name: shared-memory
          emptyDir: {medium: Memory}
