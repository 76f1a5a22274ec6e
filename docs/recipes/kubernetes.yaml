# Merge these fields into the pod templates of your RayCluster or RayJob. Replace DIR with the run's --run-dir.
# The grace period must cover one rollout's training and a save.
headGroupSpec:
  template:
    spec:
      terminationGracePeriodSeconds: 900
      containers:
        # The driver runs in this pod, so the run cannot outlive it.
        - lifecycle: {preStop: {exec: {command: [megatron-rollout, stop, DIR]}}}
workerGroupSpecs:
  - template:
      spec:
        terminationGracePeriodSeconds: 900
        containers:
          # An evicted worker requests no stop. If all pods are deleted together, it keeps its ranks until the run has saved.
          # With one trainer cell, which cannot survive the loss of a pod, give the trainer's pods the head's hook instead.
          - lifecycle: {preStop: {exec: {command: [sh, -c, 'sleep 10; while ls "$0" | grep -qx "stopping\|stop-requested.*"; do sleep 1; done', DIR]}}}
