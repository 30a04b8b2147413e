jobManager:
  heapMiB: 256
  resources:
    requests: {cpu: 50m, memory: 384Mi}
taskManager:
  replicas: 1
  slots: 2
  heapMiB: 384
  managedMiB: 128
  jvmOptions: []
  resources:
    requests: {cpu: 50m, memory: 512Mi}
config: {}
