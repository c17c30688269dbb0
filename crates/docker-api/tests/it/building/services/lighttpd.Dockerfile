# 80 / hello from lighttpd
FROM debian:test AS base
ONBUILD RUN lighttpd -t -f /etc/lighttpd/lighttpd.conf
RUN apt-get update && apt-get install -y --no-install-recommends lighttpd
COPY <<END /var/www/html/index.html
hello from lighttpd
END
FROM base AS site
CMD ["lighttpd", "-D", "-f", "/etc/lighttpd/lighttpd.conf"]
