"""rows.py write|list sqlite|sqlite-default|postgres. The format of the log in /acks is that of ledger.rs."""

import itertools
import os
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

DATA = Path(os.environ["DATA"])
TABLE = "create table if not exists rows (writer text, number int, filler text, primary key (writer, number))"
PSQL = ["/pg/psql", "-h", "/tmp", "-AtqX", "-F", " ", "-v", "ON_ERROR_STOP=1"]


def uptime() -> str:
    return f"{time.clock_gettime(time.CLOCK_BOOTTIME):.3f}"


def open_sqlite(database: str) -> sqlite3.Connection:
    connection = sqlite3.connect(DATA / "rows.db", isolation_level=None, timeout=30)
    if database == "sqlite":
        connection.executescript("pragma journal_mode = wal; pragma synchronous = full")
    return connection


def open_postgres() -> Callable[[str], object]:
    if not (DATA / "main").exists():
        subprocess.run(["rm", "-rf", DATA / "new"], check=True)
        subprocess.run(["/pg/initdb", "-A", "trust", "--data-checksums", "--wal-segsize=4", DATA / "new"], check=True)
        (DATA / "new").rename(DATA / "main")
    (DATA / "main/postmaster.pid").unlink(missing_ok=True)
    settings = ["unix_socket_directories=/tmp", "max_wal_size=32MB", "min_wal_size=8MB", "checkpoint_timeout=30s"]
    server = subprocess.Popen(["/pg/postgres", "-D", DATA / "main", *(f"--{one}" for one in settings)])
    signal.signal(signal.SIGTERM, lambda *_: (server.send_signal(signal.SIGINT), sys.exit(server.wait())))
    while subprocess.run(["/pg/pg_isready", "-qh", "/tmp"], check=False).returncode:
        assert server.poll() is None
        time.sleep(0.05)
    client = subprocess.Popen(PSQL, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)

    def execute(statement: str) -> None:
        assert client.stdin and client.stdout
        client.stdin.write(f"{statement}; select 'done';\n")
        assert client.stdout.readline() == "done\n"

    return execute


def write(database: str) -> None:
    writer = f"{os.environ['HOST']}@{uptime()}"
    execute = open_postgres() if database == "postgres" else open_sqlite(database).execute
    execute(TABLE)
    with open(f"/acks/{writer}", "a", buffering=1) as log:
        for number in itertools.count(1):
            begun = uptime()
            execute(f"insert into rows values ('{writer}', {number}, '{os.urandom(100).hex()}')")
            log.write(f"{writer} {number} {begun} {uptime()}\n")
            time.sleep(0.03)


def list_rows(database: str) -> None:
    """It first checks the structure of the database."""
    if database == "postgres":
        subprocess.run(["/pg/pg_amcheck", "-h", "/tmp", "--install-missing", "--heapallindexed", "-t", "rows"], check=True)
        subprocess.run([*PSQL, "-c", "select writer, number from rows"], check=True)
        return
    connection = open_sqlite(database)
    assert connection.execute("pragma integrity_check").fetchall() == [("ok",)]
    for row in connection.execute("select writer, number from rows"):
        print(*row)


(write if sys.argv[1] == "write" else list_rows)(sys.argv[2])
