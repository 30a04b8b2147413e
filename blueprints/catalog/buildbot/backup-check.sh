# Checks the database, which has all builds and their logs. The clones beside it are only a cache.
[ -s /data/state.sqlite ] || fail "the backup lacks the database"
python3 - <<'PYTHON'
import sqlite3
import sys

database = sqlite3.connect("/data/state.sqlite")
(result,) = database.execute("PRAGMA integrity_check(1)").fetchone()
if result != "ok":
    sys.exit(f"the database is damaged: {result}")
database.execute("SELECT count(*) FROM builds")
PYTHON
