# 8080 /notes.txt three notes
FROM debian:test AS data
RUN --mount=type=cache,target=/var/cache/apt,sharing=locked --mount=type=cache,target=/var/lib/apt,sharing=locked \
    apt-get update && apt-get install -y --no-install-recommends sqlite3
RUN <<END
set -e
sqlite3 /notes.db 'create table notes (text); insert into notes values ("three"), ("notes");'
sqlite3 /notes.db 'select group_concat(text, " ") from notes' > /notes.txt
END
FROM box:1
COPY --from=data /notes.txt /www/
CMD ["httpd", "-f", "-p", "8080", "-h", "/www"]
