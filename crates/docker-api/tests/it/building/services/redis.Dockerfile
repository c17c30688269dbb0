# 8080 /cgi-bin/ping PONG
FROM debian:test
RUN apt-get update && apt-get install -y --no-install-recommends redis-server busybox
COPY --chmod=755 <<"END" /srv/cgi-bin/ping
#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n%s\n' "$(redis-cli ping)"
END
RUN mkdir -m 777 /state
VOLUME /state
CMD redis-server --dir /state --daemonize yes && exec busybox httpd -f -p 8080 -h /srv
