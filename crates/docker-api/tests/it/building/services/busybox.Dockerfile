# 8080 /version 1.2.3
ARG VERSION=1.2.3
FROM box:1
ARG VERSION
LABEL org.opencontainers.image.version=$VERSION
RUN echo $VERSION > /www/version
ENTRYPOINT ["httpd", "-f", "-h", "/www"]
CMD ["-p", "8080"]
