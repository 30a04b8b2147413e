{{- $host := include "castrum.host" . }}
{{- $tasks := .Values.taskManager }}
{{- /* A task manager needs every memory size, which Flink's own start scripts would calculate. */}}
{{- $config := dict
  "execution.target" "remote"
  "rest.address" $host
  "rest.bind-address" "0.0.0.0"
  "jobmanager.rpc.address" $host
  "jobmanager.rpc.port" 6123
  "jobmanager.bind-host" "0.0.0.0"
  "blob.server.port" 6124
  "taskmanager.bind-host" "0.0.0.0"
  "taskmanager.rpc.port" 6122
  "taskmanager.numberOfTaskSlots" (int $tasks.slots)
  "taskmanager.cpu.cores" (int $tasks.slots)
  "taskmanager.memory.framework.heap.size" "128m"
  "taskmanager.memory.task.heap.size" (printf "%dm" (sub (int $tasks.heapMiB) 128))
  "taskmanager.memory.managed.size" (printf "%dm" (int $tasks.managedMiB))
  "taskmanager.memory.framework.off-heap.size" "128m"
  "taskmanager.memory.task.off-heap.size" "0m"
  "taskmanager.memory.network.min" "64m"
  "taskmanager.memory.network.max" "64m"
  "taskmanager.memory.jvm-metaspace.size" "256m"
  "taskmanager.memory.jvm-overhead.min" "192m"
  "taskmanager.memory.jvm-overhead.max" "192m"
  "pekko.ask.timeout" "60s"
}}
{{- mergeOverwrite $config .Values.config | toYaml }}
