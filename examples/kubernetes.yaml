# Runs train.py under torchrun on two pods with 8 GPUs each: kubectl apply -f kubernetes.yaml
# The headless Service lets pods find the first one before it is ready. The volume lifts the 64 MiB limit on shared memory.
apiVersion: v1
kind: Service
metadata:
  name: train
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    job-name: train
---
apiVersion: batch/v1
kind: Job
metadata:
  name: train
spec:
  completions: 2
  parallelism: 2
  completionMode: Indexed
  template:
    spec:
      subdomain: train
      restartPolicy: Never
      containers:
        - name: train
          image: your/image
          command: [torchrun, --nnodes=2, --nproc-per-node=8, --rdzv-backend=c10d]
          args: [--rdzv-endpoint=train-0.train:29500, train.py]
          resources:
            limits:
              nvidia.com/gpu: 8
          volumeMounts:
            - {name: memory, mountPath: /dev/shm}
      volumes:
        - name: memory
          emptyDir: {medium: Memory}
