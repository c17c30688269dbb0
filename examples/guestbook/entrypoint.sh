#!/bin/sh
# Waits for the database, then runs the command.
until python -c "import socket; socket.create_connection(('db', 5432), 2)" 2>/dev/null; do
    echo "waiting for the database"
    sleep 1
done
exec "$@"
