set -eu

mkdir -p /data/apps
# rsyslog closes idle files after 10 minutes, so a deletion frees their space.
while :; do
  find /data/apps -type f -mmin +{{ mul .Values.retentionDays 1440 }} -exec rm {} + || true
  sleep 3600
done &
exec rsyslogd -n -i NONE -f /config/rsyslog.conf
