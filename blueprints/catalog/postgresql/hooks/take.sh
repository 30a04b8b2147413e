exec pg_dump --format=custom app
