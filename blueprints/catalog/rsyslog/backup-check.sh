# Checks that every file begins with a message. Plain text has no further structure.
find /data/apps -type f -name '*.log' -size +0 | while read -r file; do
  head -c 11 "$file" | grep -qE '^[0-9]{4}-[0-9]{2}-[0-9]{2}T' || fail "\`$file\` is damaged"
done
