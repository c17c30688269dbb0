# 8080 /cgi-bin/rows 42 rows
FROM debian:test
ENV PATH=$PATH:/pg PGDATA=/var/lib/postgresql/data
RUN apt-get update && apt-get install -y --no-install-recommends postgresql busybox && ln -s /usr/lib/postgresql/*/bin /pg
USER postgres
RUN initdb -A trust && echo "listen_addresses = ''" >> $PGDATA/postgresql.conf
COPY --chmod=755 <<"END" /srv/cgi-bin/rows
#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n%s rows\n' "$(psql -Atc 'select count(*) from generate_series(1, 42)')"
END
COPY --chmod=755 <<"END" /start
#!/bin/sh
pg_ctl -w start -l /tmp/log && exec busybox httpd -f -p 8080 -h /srv
END
HEALTHCHECK --interval=1s CMD pg_isready
ENTRYPOINT ["/start"]
