# A perdure job for Kubeflow Trainer v2. docs/clusters.md#kubernetes explains it.
#
#   kubectl create secret generic train-keys --from-literal=keys="$(perdure keys)" \
#       --from-literal=signing-key="$(openssl rand -hex 32)"
#   kubectl apply -f kubeflow-trainer.yaml
#
# Trainer passes the number of nodes, each pod's index and the first pod's address in PET_* variables.
# Set the image, the script, the GPUs and the volume claim.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata:
  name: perdure
  labels:
    trainer.kubeflow.org/framework: torch
spec:
  mlPolicy:
    numNodes: 1
    torch: {}
  template:
    spec:
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels:
                trainer.kubeflow.org/trainjob-ancestor-step: trainer
            spec:                           # a failed pod is replaced by its Job, and the other pods keep running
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
                  restartPolicy: Never
                  enableServiceLinks: false
                  terminationGracePeriodSeconds: 120
                  securityContext:
                    fsGroupChangePolicy: OnRootMismatch  # with an fsGroup, do not change every checkpoint at each mount
                  containers:
                    - name: node
                      image: registry.example.com/train:latest
                      env:
                        - name: PERDURE_PREEMPT_TIME  # less than terminationGracePeriodSeconds
                          value: "110"
                        - name: PERDURE_KEYS
                          valueFrom:
                            secretKeyRef: {name: train-keys, key: keys}
                        - name: PERDURE_SIGNING_KEY  # lets a later pod trust pickled values
                          valueFrom:
                            secretKeyRef: {name: train-keys, key: signing-key, optional: true}
                      volumeMounts:
                        - {name: checkpoints, mountPath: /srv/checkpoints}
                        - {name: shared-memory, mountPath: /dev/shm}
                  volumes:
                    - name: checkpoints
                      persistentVolumeClaim: {claimName: checkpoints}  # ReadWriteMany
                    - name: shared-memory
                      emptyDir: {medium: Memory}
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: train
spec:
  runtimeRef:
    kind: TrainingRuntime
    name: perdure
  trainer:
    image: registry.example.com/train:latest  # has torch, perdure, and train.py in its working directory
    numNodes: 2
    command:                                  # no shell, so that SIGTERM reaches perdure
      - perdure
      - run
      - --save=/srv/checkpoints/train
      - --save-interval=100
      - --most-recent-k=3
      - train.py
    resourcesPerNode:
      limits:
        nvidia.com/gpu: 8
