exec valkey-server - <<CONFIG
dir /data
appendonly yes
appendfsync {{ .Values.appendFsync }}
save ""
maxmemory {{ .Values.maxMemory | default "0" }}
maxmemory-policy {{ .Values.maxMemoryPolicy }}
user default on #$(printf %s "$REDISCLI_AUTH" | sha256sum | cut -d ' ' -f 1) ~* &* +@all
CONFIG
