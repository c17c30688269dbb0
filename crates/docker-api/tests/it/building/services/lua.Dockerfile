# 8080 /cgi-bin/hello hello from Lua 5.4
FROM debian:test
RUN apt-get update && apt-get install -y --no-install-recommends lua5.4 busybox
COPY --chmod=755 <<"END" /srv/cgi-bin/hello
#!/usr/bin/lua5.4
io.write("Content-Type: text/plain\r\n\r\nhello from ", _VERSION, "\n")
END
CMD ["busybox", "httpd", "-f", "-p", "8080", "-h", "/srv"]
