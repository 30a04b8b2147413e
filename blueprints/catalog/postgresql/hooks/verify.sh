. /config/hooks.sh
load castrum_verify
# query_to_xml runs a generated query without a stored procedure.
psql --no-align --tuples-only --set=ON_ERROR_STOP=1 --dbname=castrum_verify <<'SQL'
SELECT json_build_object('tables', count(*), 'rows', coalesce(sum((xpath('//n/text()', result))[1]::text::bigint), 0))
FROM pg_tables, query_to_xml(format('SELECT count(*) AS n FROM ONLY %I.%I', schemaname, tablename), false, true, '') AS result
WHERE schemaname NOT IN ('pg_catalog', 'information_schema');
SQL
