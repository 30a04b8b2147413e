# Opens the database, and reads the blocks of all series. VictoriaMetrics exits if a part is missing or damaged.
[ -d /data/data/small ] && [ -n "$(find /data/indexdb -name parts.json)" ] || fail "the backup lacks the samples or their index"
victoria-metrics -storageDataPath=/data -retentionPeriod=100y -httpListenAddr=127.0.0.1:8428 -loggerLevel=ERROR \
  -search.maxExportSeries=1000000000 &
await wget -qO- http://127.0.0.1:8428/health

wget -qO /dev/null 'http://127.0.0.1:8428/api/v1/export/native?match[]={__name__!=""}'
wget -qO /dev/null http://127.0.0.1:8428/health
